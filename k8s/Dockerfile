# The image contains one mostly static binary, has no shell and runs as a non-root user. Build it
# from the workspace root:
#   docker build --file k8s/Dockerfile --tag alluvium .
#   buildah bud --isolation chroot --file k8s/Dockerfile --tag alluvium .
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    python3 alluvium/packaging/licenses.py >/THIRD-PARTY-LICENSES.txt && \
    cargo build --release --locked --package alluvium && \
    cp target/release/alluvium /alluvium

FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /alluvium /usr/local/bin/alluvium
COPY LICENSE /usr/share/doc/alluvium/copyright
COPY --from=build /THIRD-PARTY-LICENSES.txt /usr/share/doc/alluvium/
# Numeric IDs let Kubernetes verify that the user is not root.
USER 65532:65532
# WORKDIR follows USER so that the user owns it. By default a node stores its data here.
WORKDIR /var/lib/alluvium
EXPOSE 2558 2559
STOPSIGNAL SIGTERM
ENTRYPOINT ["/usr/local/bin/alluvium"]
CMD ["serve"]
