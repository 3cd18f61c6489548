# Builds kvd, kvctl and kvutl with glibc, for the target architecture. From the repository root:
#
#   docker build --file deploy/docker/Dockerfile --tag kvd:local .
#   docker build --file deploy/docker/Dockerfile --target bare --tag kvd:bare .     # no shell
#
# The image runs as user 65532, or as root with `--target kubeadm`. It declares no volumes or ports, so specify
# them when you run it.
#
# Debian's Docker has no buildx, so this file must not use BuildKit's extensions.

# The same Debian release as in the stage `bare`, whose glibc the programs use.
FROM docker.io/library/rust:1.100-trixie AS build
# cargo-auditable embeds the list of crates in each program, where image scanners find it.
RUN cargo install --locked cargo-auditable@0.7.8
WORKDIR /src
COPY . .
# /out is the image's file system: the programs, their etcd aliases, the licences, and directories that stay writable
# for an unprivileged user when a volume is mounted on them. The programs keep their symbols, so that
# backtraces and profiles name functions.
RUN deploy/linux/notices /out/usr/share/doc/kvd && \
    cargo auditable build --profile dist --locked --bins && \
    install -d /out/usr/local/bin && \
    install -d -o 65532 -g 65532 /out/var/lib/kvd && \
    for names in kvd:etcd kvctl:etcdctl kvutl:etcdutl; do \
      program=${names%:*}; \
      install "target/dist/$program" /out/usr/local/bin/ && \
        strip --strip-debug "/out/usr/local/bin/$program" && \
        ln -s "$program" "/out/usr/local/bin/${names#*:}" || exit 1; \
    done && \
    rm -r target

FROM docker.io/library/busybox:1.37.0-glibc AS shell

# Of this image, the programs need only libgcc_s. It also has OpenSSL, which would fail vulnerability scans.
FROM gcr.io/distroless/cc-debian13:nonroot AS libgcc

# Contains only the programs, system libraries, public CA certificates and a user account.
FROM gcr.io/distroless/base-nossl-debian13:nonroot AS bare
ARG VERSION=0.12.0
ARG REVISION=unknown
LABEL org.opencontainers.image.title="kvd" \
      org.opencontainers.image.description="A replicated key-value store that speaks etcd's API" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$REVISION"
# The library, its licence, and the package records by which image scanners recognise it.
COPY --from=libgcc /usr/lib/*-linux-gnu/libgcc_s.so.1 /usr/lib/
COPY --from=libgcc /usr/share/doc/gcc-14-base/ /usr/share/doc/gcc-14-base/
COPY --from=libgcc /var/lib/dpkg/status.d/*gcc* /var/lib/dpkg/status.d/
COPY --from=build /out/ /
# Makes kvd check that its data is on a volume.
ENV KVD_IN_IMAGE=1
WORKDIR /var/lib/kvd
USER 65532:65532
# The member's own client port. For another port or TLS, override the check and add --endpoints, --cacert, …
# This command needs a quorum like `endpoint health`, but no login.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 \
  CMD ["kvctl", "auth", "status"]
CMD ["kvd"]

# Adds a small shell for the manifests' commands and scripts.
FROM bare AS kvd
COPY --from=shell /bin/ /bin/

# For kubeadm's static pod, whose data and keys belong to root.
FROM kvd AS kubeadm
# hadolint ignore=DL3002
USER 0:0

# The last stage is the default target.
FROM kvd
