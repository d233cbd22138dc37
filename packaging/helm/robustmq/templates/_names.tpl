{{- define "robustmq.name" -}}
{{ .Release.Name | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "robustmq.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "robustmq.labels" -}}
{{ include "robustmq.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end }}

{{- /* The Secret with the password of the first user. */ -}}
{{- define "robustmq.admin" -}}
{{ .Values.admin.existingSecret | default (printf "%s-admin" (include "robustmq.name" .)) }}
{{- end }}

{{- /* All ports by their names; 0 = off. */ -}}
{{- define "robustmq.ports" -}}
{{- range $name, $port := .Values.ports }}
{{ $name }}: {{ $port }}
{{- end }}
{{- if .Values.tls.secretName }}
{{- range $name, $port := .Values.tls.ports }}
{{ $name }}-tls: {{ $port }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Settings shared by all containers. The mounts come last, so that a container can append to them. */ -}}
{{- define "robustmq.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  {{- range $name, $port := include "robustmq.ports" . | fromYaml }}
  - name: ROBUST_SERVER_{{ $name | upper | replace "-" "_" }}_LISTEN
    value: {{ if $port }}{{ printf "0.0.0.0:%d" (int $port) | quote }}{{ else }}"[]"{{ end }}
  {{- end }}
  {{- if .Values.tls.secretName }}
  - name: ROBUST_SERVER_TLS_CERTIFICATES
    value: /etc/robust-tls/tls.crt
  - name: ROBUST_SERVER_TLS_KEYS
    value: /etc/robust-tls/tls.key
  {{- end }}
  {{- with .Values.advertise }}
  - name: ROBUST_SERVER_KAFKA_ADVERTISED_ADDRESS
    value: {{ . | quote }}
  {{- end }}
  {{- if .Values.allowRemoteWithoutAuthentication }}
  - name: ROBUST_SERVER_SECURITY_ALLOW_REMOTE_WITHOUT_AUTHENTICATION
    value: "true"
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
resources: {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - name: data
    mountPath: /data
  - name: config
    mountPath: /etc/robust
    readOnly: true
  {{- if .Values.tls.secretName }}
  - name: tls
    mountPath: /etc/robust-tls
    readOnly: true
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
