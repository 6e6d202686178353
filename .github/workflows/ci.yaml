# Checks each change, and runs the slow suites every week. For a tag, it publishes the packages as a
# GitHub release, and the image and the chart to the repository's namespace on ghcr.io.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  check:
    runs-on: ubuntu-24.04
    # The tests use the packages of Debian 12. The slow ones need namespaces and loop devices.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: Swatinem/rust-cache@v2
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: ./check --install
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: ./check --install --full
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/check/*.log
      # The cache would keep only parts of these directories.
      - run: rm --recursive --force target/tools target/python

  macos:
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the workspace's Rust version
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - uses: Swatinem/rust-cache@v2
      - run: ulimit -n 10240 && cargo test --locked --no-fail-fast

  dependencies:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19
      - run: cargo deny --locked check licenses bans sources
      # A new advisory must not block an unrelated change.
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: cargo deny --locked check advisories

  packages:
    if: github.ref_type == 'tag'
    needs: [check, dependencies]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The packages require the C library that they were built with, or a newer one.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: alluvium/packaging/build.py
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          path: target/dist

  image:
    if: github.ref_type == 'tag'
    needs: [check, dependencies]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the image
        env:
          ARCH: ${{ matrix.arch }}
        run: |
          docker build --file k8s/Dockerfile --tag "alluvium:$ARCH" .
          docker run --rm "alluvium:$ARCH" --version
          docker save --output "image-$ARCH.tar" "alluvium:$ARCH"
      - uses: actions/upload-artifact@v4
        with:
          name: image-${{ matrix.arch }}
          path: image-*.tar

  # Only this job may write. It starts once both architectures are built, and compiles nothing.
  publish:
    needs: [packages, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          path: dist
          merge-multiple: true
      - uses: actions/download-artifact@v4
        with:
          pattern: image-*
          merge-multiple: true
      - name: Log in to the registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          echo "IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - name: Publish the image
        run: |
          for arch in amd64 arm64; do
            docker load --input "image-$arch.tar"
            docker tag "alluvium:$arch" "$IMAGE:$VERSION-$arch"
            docker push "$IMAGE:$VERSION-$arch"
          done
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION"-{amd64,arm64}
      - name: Publish the chart, with that image as its default
        run: |
          yq --inplace '.image.repository = strenv(IMAGE)' k8s/chart/values.yaml
          helm package k8s/chart --version "$VERSION" --app-version "$VERSION" --destination dist
          helm push "dist/alluvium-$VERSION.tgz" "oci://$IMAGE/charts"
      - name: Publish the release
        working-directory: dist
        run: |
          sha256sum alluvium* >SHA256SUMS
          options=(--verify-tag --notes "CHANGELOG.md lists the changes.")
          if [[ $VERSION == *-* ]]; then options+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" alluvium* SHA256SUMS
