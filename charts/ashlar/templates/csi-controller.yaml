{{- $name := include "ashlar.fullname" . }}
{{- $c := .Values.csi }}
{{- $sidecars := list "provisioner" "attacher" "resizer" }}
{{- if .Values.snapshots.enabled }}{{ $sidecars = append $sidecars "snapshotter" }}{{ end }}
{{- $ports := dict "provisioner" 8080 "attacher" 8081 "resizer" 8082 "snapshotter" 8083 }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-csi-controller
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: csi-controller
spec:
  replicas: {{ $c.controller.replicas }}
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "csi-controller") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi-controller
      annotations:
        kubectl.kubernetes.io/default-container: csi-driver
        {{- with $c.controller.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-csi-controller
      automountServiceAccountToken: true
      {{- include "ashlar.priorityClass" (list . "controller") | nindent 6 }}
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      securityContext:
        fsGroup: 65532
      {{- if not $c.controller.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "ashlar.selector" (list . "csi-controller") | nindent 20 }}
      {{- end }}
      {{- include "ashlar.scheduling" $c.controller | nindent 6 }}
      containers:
        - name: csi-driver
          image: {{ include "ashlar.image" (list . "node") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/usr/local/bin/csi-driver]
          args:
            - --mode=controller
            - --endpoint=unix:///csi/csi.sock
            - --driver-name={{ $c.driverName }}
            {{- if .Values.metrics.enabled }}
            - --metrics={{ include "ashlar.any" . }}:{{ .Values.metrics.ports.csi }}
            {{- end }}
            - --kubernetes=https://kubernetes.default.svc
            {{- if include "ashlar.podFailover" . }}
            - --pod-failover
            {{- end }}
            {{- if not $c.shares.enabled }}
            - --no-shares
            {{- end }}
            {{- if $c.shares.enabled }}
            - --share-pod=/etc/ashlar/share/pod.json
            - --share-clients=app.kubernetes.io/instance={{ .Release.Name }},app.kubernetes.io/component=nbd-client
            {{- end }}
          {{- include "ashlar.restricted" . | nindent 10 }}
          env:
            {{- include "ashlar.env.metadata" . | nindent 12 }}
          ports:
            - name: healthz
              containerPort: 9808
            {{- if .Values.metrics.enabled }}
            - name: metrics
              containerPort: {{ .Values.metrics.ports.csi }}
            {{- end }}
          livenessProbe:
            httpGet:
              path: /healthz
              port: healthz
            initialDelaySeconds: 10
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 5
          resources:
            {{- toYaml $c.controller.resources | nindent 12 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            {{- if $c.shares.enabled }}
            - name: share
              mountPath: /etc/ashlar/share
              readOnly: true
            {{- end }}
            {{- include "ashlar.tlsMount" . | nindent 12 }}
        {{- range $sidecar := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ include "ashlar.sidecarImage" (list $ $sidecar) }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout={{ $c.sidecars.timeout }}
            - --leader-election
            - --leader-election-namespace={{ $.Release.Namespace }}
            - --http-endpoint=:{{ index $ports $sidecar }}
            - --v={{ $c.sidecars.verbosity }}
            {{- if eq $sidecar "provisioner" }}
            - --extra-create-metadata
            - --default-fstype=ext4
            # A volume can be used from every node: without a consumer there is nothing to prefer.
            - --immediate-topology=false
            {{- if $c.storageCapacity }}
            - --enable-capacity
            # The Deployment owns the capacity objects: pod, ReplicaSet, Deployment.
            - --capacity-ownerref-level=2
            # There is one object per node and class. The default rate is one write per second.
            - --kube-api-capacity-qps=50
            - --kube-api-capacity-burst=300
            - --capacity-threads=8
            {{- end }}
            {{- end }}
            {{- if eq $sidecar "snapshotter" }}
            - --extra-create-metadata
            {{- if $.Values.snapshots.groups.enabled }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
            {{- end }}
          {{- include "ashlar.restricted" $ | nindent 10 }}
          {{- if eq $sidecar "provisioner" }}
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
          {{- end }}
          ports:
            - name: {{ $sidecar }}
              containerPort: {{ index $ports $sidecar }}
          livenessProbe:
            httpGet:
              path: /healthz/leader-election
              port: {{ $sidecar }}
            initialDelaySeconds: 10
            periodSeconds: 20
            timeoutSeconds: 10
          resources:
            {{- toYaml $c.sidecars.resources | nindent 12 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
        {{- end }}
        {{- if .Values.snapshotMetadata.enabled }}
        - name: snapshot-metadata
          image: {{ include "ashlar.sidecarImage" (list . "snapshotMetadata") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout={{ $c.sidecars.timeout }}
            - --port=50051
            - --http-endpoint=:8084
            - --tls-cert=/certificates/tls.crt
            - --tls-key=/certificates/tls.key
            - --v={{ $c.sidecars.verbosity }}
          {{- include "ashlar.restricted" . | nindent 10 }}
          ports:
            - name: metadata-grpc
              containerPort: 50051
            - name: metadata-http
              containerPort: 8084
          readinessProbe:
            httpGet:
              path: /health
              port: metadata-http
            initialDelaySeconds: 5
          resources:
            {{- toYaml $c.sidecars.resources | nindent 12 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
            - name: certificates
              mountPath: /certificates
              readOnly: true
        {{- end }}
        {{- if (.Values.csiAddons).enabled }}
        {{- include "ashlar.addonsSidecar" . | nindent 8 }}
          {{- include "ashlar.restricted" . | nindent 10 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
        {{- end }}
        - name: livenessprobe
          image: {{ include "ashlar.sidecarImage" (list . "livenessprobe") }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --health-port=9808
            - --probe-timeout=4s
            - --v={{ $c.sidecars.verbosity }}
          {{- include "ashlar.restricted" . | nindent 10 }}
          resources:
            {{- toYaml $c.sidecars.resources | nindent 12 }}
          volumeMounts:
            - name: socket
              mountPath: /csi
      volumes:
        {{- include "ashlar.tlsVolume" (list . "controller") | nindent 8 }}
        - name: socket
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        {{- if $c.shares.enabled }}
        - name: share
          configMap:
            name: {{ $name }}-share-server
        {{- end }}
        {{- if .Values.snapshotMetadata.enabled }}
        - name: certificates
          secret:
            secretName: {{ .Values.snapshotMetadata.tlsSecretName }}
            # For the pod's group.
            defaultMode: 0440
        {{- end }}
{{- if gt (int $c.controller.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-csi-controller
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "csi-controller") | nindent 6 }}
{{- end }}
