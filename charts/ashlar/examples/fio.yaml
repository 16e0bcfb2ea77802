# Measures a new volume of any StorageClass with fio. See docs/operations/benchmark.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: ashlar-fio
spec:
  backoffLimit: 0
  # The volume is deleted with the pod.
  ttlSecondsAfterFinished: 86400
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      volumes:
        - name: data
          ephemeral:
            volumeClaimTemplate:
              spec:
                storageClassName: ashlar
                accessModes: [ReadWriteOnce]
                resources:
                  requests:
                    storage: 40Gi
      containers:
        - name: fio
          # Or any image with fio, sh and awk.
          image: docker.io/library/debian:bookworm-slim
          env:
            # The working set, which must fit into the volume.
            - name: SIZE
              value: 32G
            # The duration of each job.
            - name: RUNTIME
              value: 60s
          resources:
            requests: { cpu: "1", memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: data
              mountPath: /data
          workingDir: /data
          command: [/bin/sh, -euc]
          args:
            - |
              if ! command -v fio >/dev/null; then
                apt-get update -qq
                DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends fio >/dev/null
              fi
              # libaio, because the default seccomp profile denies io_uring.
              run() {
                result=$(fio --filename=fio.data --size="$SIZE" --ioengine=libaio --direct=1 --randrepeat=0 \
                  --output-format=terse --terse-version=3 "$@") || { echo "fio $* failed: $result" >&2; exit 1; }
                # The fields for writes come 41 after those for reads.
                echo "$result" | awk -F ';' '$1 == 3 {
                  w = $6 > 0 ? 0 : 41; split($(30 + w), p99, "=")
                  printf "%-16s %9d %9.1f %9.0f %9d\n", $3, $(8 + w), $(7 + w) / 1024, $(40 + w), p99[2] }'
              }
              timed() {
                run "$@" --time_based --runtime="$RUNTIME" --norandommap
              }
              printf '%-16s %9s %9s %9s %9s\n' job IOPS MiB/s mean-us p99-us
              # Unwritten blocks would be read without any disk I/O.
              run --name=fill --rw=write --bs=1M --iodepth=8 --refill_buffers --end_fsync=1
              timed --name=read-4k-1 --rw=randread --bs=4k --iodepth=1
              timed --name=read-4k-32 --rw=randread --bs=4k --iodepth=32
              timed --name=read-1m-8 --rw=read --bs=1M --iodepth=8
              timed --name=write-1m-8 --rw=write --bs=1M --iodepth=8
              timed --name=write-4k-32 --rw=randwrite --bs=4k --iodepth=32
              timed --name=write-4k-1 --rw=randwrite --bs=4k --iodepth=1
              timed --name=write-sync-4k-1 --rw=randwrite --bs=4k --iodepth=1 --sync=dsync
