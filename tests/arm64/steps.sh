#!/bin/sh
# The steps of .ci/arm64.sh, on a development cluster in /mnt. Each ends without a clean shutdown.
# Usage: steps.sh write|overwrite|check
set -eu
cd /mnt
export ASHLAR_DEV_DIR=/mnt/dev

# retry COMMAND...: for up to five minutes, because the guest is slow.
retry() {
    for _ in $(seq 300); do
        if "$@" >retry.log 2>&1; then return; fi
        sleep 1
    done
    cat retry.log >&2
    return 1
}
# serve OPTION...: exports a volume or a snapshot at $export.
serve() {
    socket=/mnt/$2-$(uname -m)-$step.sock
    export="nbd+unix:///$2?socket=$socket"
    ashlar-nbd-client serve "$@" --socket "$socket" 2>>client.log &
    retry nbdinfo --size "$export"
}

step=$1
echo "$step on $(uname -m), Linux $(uname -r)"
retry ashlar dev up --members 1 --daemons 3 --disk-size 256Mi
eval "$(ashlar dev env)"
case $step in
write)
    ashlar pool create main
    ashlar volume create data --size 16Mi
    serve --volume data
    head -c 16M /dev/urandom >snapshot
    nbdcopy --flush snapshot "$export"
    retry ashlar snapshot create data --name first
    # Small writes, which are still in the WAL when the daemons die.
    head -c 2M /dev/urandom >part
    nbdcopy --flush --request-size 4096 part "$export"
    cp snapshot expected
    dd if=part of=expected conv=notrunc status=none
    ;;
overwrite)
    retry ashlar volume detach data --yes
    ashlar-nbd-client node --node guest --state-dir /mnt/nbd --socket /run/nbd.sock 2>>client.log &
    retry ashlar-nbd-client attach data --socket /run/nbd.sock
    cmp /dev/nbd0 expected
    head -c 3M /dev/urandom >part
    for file in /dev/nbd0 expected; do dd if=part of=$file bs=12k seek=100 conv=notrunc,fsync status=none; done
    ;;
check)
    retry ashlar volume detach data --yes
    serve --volume data
    nbdcopy "$export" - | cmp - expected
    ;;
esac
serve --snapshot first
nbdcopy "$export" - | cmp - snapshot
# A scrub reads and compares all three replicas.
retry ashlar scrub start data --wait
ashlar replica list data
