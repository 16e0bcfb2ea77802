#!/bin/sh
# Installs built binaries with their man pages, completions and systemd units, or removes them.
# Usage: [DESTDIR=ROOT] [PREFIX=/usr/local] packaging/install.sh BINARY_DIRECTORY | --uninstall
set -eu
umask 022
here=$(dirname "$0")
prefix=${PREFIX:-/usr/local}
root=${DESTDIR:-}$prefix
# Their build names are generic, and Debian has another nbd-client.
daemons="metadata-raft nbd-client storage-daemon"

if [ "${1:?usage: install.sh BINARY_DIRECTORY | --uninstall}" = --uninstall ]; then
    for daemon in "" $daemons; do
        name=ashlar${daemon:+-$daemon}
        rm -f "$root/bin/$name" "$root/share/bash-completion/completions/$name" \
            "$root/share/zsh/site-functions/_$name" "$root/share/fish/vendor_completions.d/$name.fish"
    done
    for unit in "$here"/systemd/*.service; do rm -f "$root/lib/systemd/system/${unit##*/}"; done
    rm -f "$root/bin/kubectl-ashlar" "$root/lib/sysusers.d/ashlar.conf" "$root/share/doc/ashlar/ashlar.default" \
        "$root/share/man/man1/ashlar.1" "$root"/share/man/man1/ashlar-*.1
    exit
fi

for name in ashlar kubectl-ashlar $daemons; do
    [ -x "$1/$name" ] || { echo "$1/$name is missing; run make build first" >&2; exit 1; }
done
install -D -t "$root/bin" "$1/ashlar" "$1/kubectl-ashlar"
"$1/ashlar" --write-manual "$root/share"
for daemon in $daemons; do
    install "$1/$daemon" "$root/bin/ashlar-$daemon"
    "$1/$daemon" --write-manual "$root/share"
done
mkdir -p "$root/lib/systemd/system"
for unit in "$here"/systemd/*.service; do
    sed "s|@BINDIR@|$prefix/bin|" "$unit" >"$root/lib/systemd/system/${unit##*/}"
done
install -D -m 644 "$here/systemd/sysusers.conf" "$root/lib/sysusers.d/ashlar.conf"
install -D -m 644 "$here/systemd/ashlar.default" "$root/share/doc/ashlar/ashlar.default"
