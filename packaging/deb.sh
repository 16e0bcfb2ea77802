#!/bin/sh
# Packages built binaries as a .deb, and prints its path. It needs cargo, python3, dpkg-dev and binutils.
# For another architecture, first evaluate cross.sh.
# Usage: [MAINTAINER='NAME <EMAIL>'] packaging/deb.sh BINARY_DIRECTORY OUTPUT_DIRECTORY
set -eu
umask 022
here=$(dirname "$0")
output=${2:?usage: deb.sh BINARY_DIRECTORY OUTPUT_DIRECTORY}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/debian/ashlar

DESTDIR=$root PREFIX=/usr "$here/install.sh" "$1"
"${STRIP:-strip}" --strip-unneeded "$root"/usr/bin/*
gzip -9n "$root"/usr/share/man/man1/*.1
mv "$root/usr/share/zsh/site-functions" "$root/usr/share/zsh/vendor-completions"
install -D -m 644 "$here/systemd/ashlar.default" "$root/etc/default/ashlar"
install -m 644 "$here/../LICENSE" "$root/usr/share/doc/ashlar/copyright"
"$here/notices.py" >"$root/usr/share/doc/ashlar/THIRD-PARTY-NOTICES.txt"

version=$("$1/ashlar" --version | cut -d ' ' -f 2)
architecture=${ARCHITECTURE:-$(dpkg --print-architecture)}
# dpkg-shlibdeps runs only in a source package.
touch "$work/debian/control"
mkdir "$root/DEBIAN"
# A compiler from elsewhere may put its own libgcc, which no package has, before Debian's.
libraries=${QEMU_LD_PREFIX:+$QEMU_LD_PREFIX/lib}
libraries=${libraries:-/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)}
depends=$(cd "$work" && DEB_HOST_ARCH=$architecture dpkg-shlibdeps -O "-l$libraries" debian/ashlar/usr/bin/*)
# The target has these libraries under other names than the cross toolchain.
depends=$(echo "$depends" | sed -e "s/-$architecture-cross//g" -e "s/:$architecture//g")
cat >"$root/DEBIAN/control" <<END
Package: ashlar
Version: $version
Architecture: $architecture
Maintainer: ${MAINTAINER:-Ashlar developers}
Section: admin
Priority: optional
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: ${depends#*=}
Recommends: bzip2, ca-certificates, kmod, xz-utils
Suggests: qemu-utils
Description: distributed block storage
 Replicated volumes on local disks, with snapshots, clones and backups.
 This package has the daemons, the CLI and the kubectl plugin.
END
echo /etc/default/ashlar >"$root/DEBIAN/conffiles"
install -t "$root/DEBIAN" "$here"/debian/*

mkdir -p "$output"
package=$output/ashlar_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >&2
echo "$package"
