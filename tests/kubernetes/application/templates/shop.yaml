{{- if eq .Release.Namespace "shop" }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: vault
  labels: { tier: vault }
spec:
  storageClassName: ashlar-encrypted
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 128Mi } }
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
        - name: postgres
          image: postgres:15
          env: [{ name: PGDATA, value: /data/postgres }, { name: PGUSER, value: postgres }]
          readinessProbe: { exec: { command: [pg_isready] }, timeoutSeconds: 10 }
          volumeMounts: [{ name: data, mountPath: /data }, { name: vault, mountPath: /vault }]
      volumes: [{ name: vault, persistentVolumeClaim: { claimName: vault } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        storageClassName: ashlar-protected
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
{{- end }}
