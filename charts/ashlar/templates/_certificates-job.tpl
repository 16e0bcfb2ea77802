{{/* The pod that creates the Secrets of certificates.source=job: (list $ ROLES) */}}
{{- define "ashlar.certificatesPod" -}}
{{- $root := index . 0 -}}
{{- $name := include "ashlar.fullname" $root -}}
metadata:
  labels:
    {{- include "ashlar.labels" $root | nindent 4 }}
    app.kubernetes.io/component: certificates
spec:
  restartPolicy: Never
  serviceAccountName: {{ $name }}-operator
  automountServiceAccountToken: false
  securityContext:
    fsGroup: 65532
  {{- include "ashlar.pullSecrets" $root | nindent 2 }}
  {{- include "ashlar.scheduling" (include "ashlar.operatorPlacement" $root | fromYaml) | nindent 2 }}
  containers:
    - name: certificates
      image: {{ include "ashlar.image" (list $root "daemons") }}
      imagePullPolicy: {{ $root.Values.image.pullPolicy }}
      command: [/usr/local/bin/ashlar-operator, secrets]
      terminationMessagePolicy: FallbackToLogsOnError
      args:
        - --prefix={{ $name }}
        - --roles={{ join "," (index . 1) }}
        - --validity-days={{ int $root.Values.certificates.validityDays }}
      {{- include "ashlar.restricted" $root | nindent 6 }}
      resources:
        {{- toYaml $root.Values.hooks.resources | nindent 8 }}
      volumeMounts:
        - name: api-token
          mountPath: /var/run/secrets/kubernetes.io/serviceaccount
          readOnly: true
  volumes:
    {{- include "ashlar.tokenVolume" $root | nindent 4 }}
{{- end -}}
