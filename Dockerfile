# Ashlar's two images. Build one with `--target ashlar` or `--target ashlar-node`.
#
#   ashlar        metadata-raft, storage-daemon, the operator and the ashlar command; nothing else on top of the base but certificate authorities, xz and bzip2
#   ashlar-node   nbd-client, csi-driver and the operator's certificate agent, with the programs that they start: mkfs, fsck, mount, cryptsetup, modprobe, NFS servers; and rsync for `kubectl ashlar move`
#
# Arguments:
#   BASE      a Debian 12 image, or what is like it, for the result
#   BUILDER   an image with Rust 1.100 or newer, a C compiler and Python 3.11 or newer
#   BINARIES  build (compile here) or prebuilt (take release programs, and the output of packaging/notices.py
#             as THIRD-PARTY-NOTICES.txt, from ./dist)
ARG BASE=debian:bookworm-slim
ARG BUILDER=rust:1.100-bookworm
ARG BINARIES=build

FROM ${BUILDER} AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p metadata-raft -p storage-daemon -p nbd-client -p csi-driver -p ashlar-cli -p ashlar-operator \
    && mkdir /out \
    && for program in metadata-raft storage-daemon nbd-client csi-driver ashlar ashlar-operator; do \
        strip --strip-unneeded -o "/out/$program" "target/release/$program" || exit 1; \
    done \
    && cp LICENSE /out/LICENSE.txt \
    && packaging/notices.py >/out/THIRD-PARTY-NOTICES.txt \
    && rm -rf target

FROM scratch AS prebuilt
COPY dist/ /out/
COPY LICENSE /out/LICENSE.txt

FROM ${BINARIES} AS binaries

FROM ${BASE} AS authorities
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates xz-utils bzip2

FROM ${BASE} AS ashlar
# Who may sign for an object storage: without any, backups have no client for S3, not even by http.
COPY --from=authorities /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
# `ashlar volume import` starts these. The base has their libraries, which dpkg needs.
COPY --from=authorities /usr/bin/xz /bin/bzip2 /usr/local/bin/
COPY --from=binaries /out/metadata-raft /out/storage-daemon /out/ashlar /out/ashlar-operator /out/nbd-client /usr/local/bin/
COPY --from=binaries /out/*.txt /usr/share/doc/ashlar/
# Nobody in particular. The storage daemon needs root for block devices, and says so in its pod.
USER 65532:65532
CMD ["/usr/local/bin/ashlar", "help"]

FROM ${BASE} AS ashlar-node
# NFS-Ganesha finds its export in /etc/mtab, which Docker creates and containerd does not.
RUN apt-get update \
    && apt-get install -y --no-install-recommends e2fsprogs xfsprogs cryptsetup-bin dmsetup util-linux mount kmod fuse3 libnbd-bin rsync \
        nfs-common nfs-kernel-server nfs-ganesha nfs-ganesha-vfs \
    && ln -sf ../proc/self/mounts /etc/mtab \
    && apt-get clean \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt/*.bin /var/log/apt /var/log/dpkg.log
COPY --from=binaries /out/nbd-client /out/csi-driver /out/ashlar-operator /usr/local/bin/
COPY --from=binaries /out/*.txt /usr/share/doc/ashlar/
# Both run as root on nodes: they mount. The controller part of csi-driver runs as 65532, as its pod says.
CMD ["/usr/local/bin/csi-driver", "--help"]
