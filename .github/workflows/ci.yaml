# Checks each change, runs the slow suites every week, and builds the packages and the image for a
# tag. It publishes nothing: the results are artifacts of the run.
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
      image: rust:1.95-bookworm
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
    runs-on: ubuntu-24.04
    # The packages require the C library that they were built with, or a newer one.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: alluvium/packaging/build.py
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: target/dist

  image:
    if: github.ref_type == 'tag'
    needs: [check, dependencies]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build the image
        run: |
          image="alluvium:${GITHUB_REF_NAME#v}"
          docker build --file k8s/Dockerfile --tag "$image" .
          docker run --rm "$image" --version
          docker save --output alluvium-image.tar "$image"
      - uses: actions/upload-artifact@v4
        with:
          name: image
          path: alluvium-image.tar
