{{- if eq .Release.Namespace "blog" }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raw
  labels: { tier: raw }
spec:
  storageClassName: ashlar-protected
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  # Not a whole number of blocks.
  resources: { requests: { storage: 10M } }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: web
  labels: { tier: web }
spec:
  storageClassName: ashlar-protected
  accessModes: [ReadWriteMany]
  resources: { requests: { storage: 1Gi } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: main }
spec:
  selector: { matchLabels: { app: main } }
  template:
    metadata: { labels: { app: main } }
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: main
          image: localhost/toolbox:1
          command: [sleep, infinity]
          volumeDevices: [{ name: raw, devicePath: /dev/raw }]
          volumeMounts: [{ name: web, mountPath: /web }]
      volumes:
        - { name: raw, persistentVolumeClaim: { claimName: raw } }
        - { name: web, persistentVolumeClaim: { claimName: web } }
{{- end }}
