{{- if .Values.backups.enabled }}
{{- $name := include "ashlar.fullname" . }}
{{- $b := include "ashlar.backupValues" . | fromJson }}
{{- $toolbox := dig "toolbox" "enabled" true $b }}
{{- $port := 9506 }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
    app.kubernetes.io/component: backup
spec:
  replicas: {{ dig "replicas" 1 $b }}
  selector:
    matchLabels:
      {{- include "ashlar.selector" (list . "backup") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ashlar.labels" . | nindent 8 }}
        app.kubernetes.io/component: backup
      annotations:
        kubectl.kubernetes.io/default-container: {{ ternary "toolbox" "worker" $toolbox }}
        {{- with $b.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ $name }}-{{ include "ashlar.backupAccount" . }}
      automountServiceAccountToken: false
      {{- include "ashlar.priorityClass" (list . "controller") | nindent 6 }}
      {{- include "ashlar.pullSecrets" . | nindent 6 }}
      securityContext:
        fsGroup: 65532
        {{- if $b.claimName }}
        # Otherwise each start would visit every file of the repository.
        fsGroupChangePolicy: OnRootMismatch
        {{- end }}
      {{- include "ashlar.scheduling" $b | nindent 6 }}
      containers:
        {{- range $container := ternary (list "worker" "toolbox") (list "worker") $toolbox }}
        - name: {{ $container }}
          image: {{ include "ashlar.image" (list $ "daemons") }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [/usr/local/bin/ashlar]
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - backup
            - worker
            - --log=$(ASHLAR_LOG)
            - --concurrency={{ dig "concurrency" 2 $b }}
            {{- with $b.verifyPeriod }}
            - --verify-period={{ . }}
            {{- end }}
            {{- with $b.repositoryKey }}
            - --repository-key-file=/etc/ashlar/backup/{{ . }}
            {{- end }}
            {{- if eq $container "toolbox" }}
            - --fallback
          resources:
            # Idle except during manual commands and upgrades.
            requests: { cpu: 10m, memory: 32Mi }
            {{- with ($b.resources | default dict).limits }}
            limits:
              {{- toYaml . | nindent 14 }}
            {{- end }}
            {{- else }}
            - --metrics={{ include "ashlar.any" $ }}:{{ $port }}
          resources:
            {{- toYaml ($b.resources | default dict) | nindent 12 }}
          ports:
            - name: health
              containerPort: {{ $port }}
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: health }
            periodSeconds: 5
            timeoutSeconds: 5
            {{- end }}
          {{- include "ashlar.restricted" $ | nindent 10 }}
          env:
            {{- include "ashlar.env.metadata" $ | nindent 12 }}
            # It outlives the container, and unlike an emptyDir blocks no drain.
            - name: ASHLAR_ADDRESS_DIR
              value: /dev/shm
            {{- with $b.repository }}
            - name: ASHLAR_BACKUP_REPOSITORY
              value: {{ . | quote }}
            {{- end }}
            {{- with $b.repositoryKey }}
            - name: ASHLAR_BACKUP_REPOSITORY_KEY_FILE
              value: /etc/ashlar/backup/{{ . }}
            {{- end }}
            {{- include "ashlar.env.repository" $b | nindent 12 }}
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            {{- include "ashlar.tlsMount" $ | replace "name: tls" (printf "name: %s-tls" $container) | nindent 12 }}
            {{- with include "ashlar.repositoryMount" $b }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- if $b.secretName }}
            - name: backups
              mountPath: /etc/ashlar/backup
              readOnly: true
            {{- end }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
        {{- include "ashlar.tlsVolume" (list . (include "ashlar.backupRole" .)) | replace "- name: tls" "- name: worker-tls" | nindent 8 }}
        {{- if $toolbox }}
        {{- include "ashlar.tlsVolume" (list . "admin") | replace "- name: tls" "- name: toolbox-tls" | nindent 8 }}
        {{- end }}
        {{- with include "ashlar.repositoryVolume" $b }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- if $b.secretName }}
        - name: backups
          secret:
            secretName: {{ $b.secretName }}
            defaultMode: 0440
        {{- end }}
{{- if .Values.networkPolicies.enabled }}
---
# Admits only the kubelet's probes. Egress is open, because each schedule chooses its repository.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ashlar.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ashlar.selector" (list . "backup") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        {{- range .Values.networkPolicies.nodeCIDRs }}
        - ipBlock:
            cidr: {{ . }}
        {{- end }}
      ports:
        - port: {{ $port }}
{{- end }}
{{- end }}
