{{- if .Values.csi.shares.enabled }}
{{- $name := include "ashlar.fullname" . }}
# The pod of an NFS server. The CSI controller makes one for each file system that several nodes mount, and adds name, node and volume.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-share-server
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
data:
  pod.json: |
    {{- include "ashlar.sharePod" . | fromYaml | toPrettyJson | nindent 4 }}
{{- end }}
{{- define "ashlar.sharePod" -}}
apiVersion: v1
kind: Pod
metadata:
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: share-server
spec:
  serviceAccountName: {{ include "ashlar.fullname" . }}-csi-node
  automountServiceAccountToken: false
  enableServiceLinks: false
  # It ends before the node's nbd-client does, which it needs to give the volume back.
  {{- include "ashlar.priorityClass" (list . "controller") | nindent 2 }}
  {{- include "ashlar.pullSecrets" . | nindent 2 }}
  restartPolicy: Never
  # To write back, unmount and detach.
  terminationGracePeriodSeconds: 60
  tolerations:
    - operator: Exists
  containers:
    - name: share-server
      image: {{ include "ashlar.image" (list . "node") }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [/usr/local/bin/csi-driver]
      terminationMessagePolicy: FallbackToLogsOnError
      args:
        - share-server
        - --node=$(NODE_NAME)
        - --nbd-socket={{ .Values.nbdClient.runDir }}/nbd.sock
        - --listen={{ include "ashlar.any" . }}:2050
        - --grace-seconds={{ .Values.csi.shares.graceSeconds | default 60 }}
      securityContext:
        # Block devices, mounts, and the kernel's NFS server.
        privileged: true
        runAsUser: 0
        readOnlyRootFilesystem: true
      env:
        {{- include "ashlar.env.pod" . | nindent 8 }}
        {{- include "ashlar.env.metadata" . | nindent 8 }}
        {{- include "ashlar.env.vault" . | nindent 8 }}
      ports:
        - name: nfs
          containerPort: 2049
        - name: control
          containerPort: 2050
      readinessProbe:
        exec:
          command: [/usr/local/bin/csi-driver, share-server, --probe, "--listen={{ include "ashlar.any" . }}:2050"]
        periodSeconds: 5
        timeoutSeconds: 5
      resources:
        {{- toYaml .Values.csi.shares.resources | nindent 8 }}
      volumeMounts:
        - name: dev
          mountPath: /dev
        - name: nbd-run
          mountPath: {{ .Values.nbdClient.runDir }}
        # mkfs and fsck keep notes here.
        - name: tmp
          mountPath: /run/blkid
        # cryptsetup has its locks here.
        - name: tmp
          mountPath: /run/cryptsetup
        # NFS-Ganesha tests here whether the kernel has OFD locks.
        - name: tmp
          mountPath: /tmp
        {{- include "ashlar.vaultMount" . | nindent 8 }}
        {{- include "ashlar.tlsMount" . | nindent 8 }}
  volumes:
    - name: dev
      hostPath:
        path: /dev
        type: Directory
    - name: nbd-run
      hostPath:
        path: {{ .Values.nbdClient.runDir }}
        type: Directory
    - name: tmp
      emptyDir:
        medium: Memory
        sizeLimit: 4Mi
    {{- include "ashlar.vaultVolume" . | nindent 4 }}
    {{- include "ashlar.tlsVolume" (list . "client") | nindent 4 }}
{{- end }}
