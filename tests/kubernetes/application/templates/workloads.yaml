{{- define "claim" }}
storageClassName: local
accessModes: [ReadWriteOnce]
resources: { requests: { storage: 128Mi } }
{{- end }}
{{- define "pod" }}
nodeSelector: { kubernetes.io/hostname: node-1 }
containers:
  - name: main
    image: localhost/toolbox:1
    # Each volume's log gets a line at every start and stop. The pod fails on a volume without its files.
    command:
      - sh
      - -ec
      - |
        note() { for volume in /data/*; do test -s $volume/db/table; echo $1 >>$volume/log; done; }
        trap 'note stop; exit' TERM
        note start
        while true; do sleep 0.2; done
    volumeMounts:
      {{- range until 5 }}
      - { name: v{{ . }}, mountPath: /data/{{ . }} }
      {{- end }}
{{- end }}
{{- range until 5 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: web-{{ . }}
  labels: { team: shop, revision: "{{ $.Release.Revision }}" }
spec: {{- include "claim" . | nindent 2 }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: web }
spec:
  replicas: 1
  strategy: { type: Recreate }
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec: {{- include "pod" . | nindent 6 }}
      volumes:
        {{- range until 5 }}
        - { name: v{{ . }}, persistentVolumeClaim: { claimName: web-{{ . }} } }
        {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: db }
spec:
  replicas: 1
  selector: { matchLabels: { app: db } }
  template:
    metadata: { labels: { app: db } }
    spec: {{- include "pod" . | nindent 6 }}
  volumeClaimTemplates:
    {{- range until 5 }}
    - metadata: { name: v{{ . }} }
      spec: {{- include "claim" . | nindent 8 }}
    {{- end }}
