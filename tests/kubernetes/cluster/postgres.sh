#!/bin/sh
# The entry point of the image that replaces docker.io/library/postgres, with Debian's PostgreSQL.
set -eu
if [ "$(id -u)" = 0 ]; then
    install -d -o nobody -m 700 "$PGDATA" /var/run/postgresql
    exec setpriv --reuid=nobody --regid=nogroup --clear-groups "$0"
fi
cd /
[ -e "$PGDATA/PG_VERSION" ] || initdb --username=postgres --auth-local=trust --auth-host=reject
exec postgres -c jit=off -c 'listen_addresses=*'
