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
{{- $generated := printf "%s-admin" (include "robustmq.name" .) -}}
{{ .Values.admin.existingSecret | default (ternary .Values.cluster.existingSecret $generated .Values.cluster.enabled) }}
{{- end }}

{{- /* The headless Service and the StatefulSet of the storage nodes. */ -}}
{{- define "robustmq.storage" -}}
{{ .Release.Name | trunc 44 | trimSuffix "-" }}-storage
{{- end }}

{{- /* The settings of a cluster node. `.component` is storage or broker. */ -}}
{{- define "robustmq.clusterEnv" -}}
{{- $storage := include "robustmq.storage" . }}
{{- $domain := printf "%s.%s.svc:%d" $storage .Release.Namespace (int .Values.cluster.port) }}
{{- $peers := list }}
{{- range until (int .Values.cluster.replicas) }}
{{- $peers = append $peers (printf "%s-%d.%s" $storage . $domain) }}
{{- end -}}
- name: ROBUST_SERVER_NODE_NAME
  valueFrom:
    fieldRef: { fieldPath: metadata.name }
- name: POD_IP
  valueFrom:
    fieldRef: { fieldPath: status.podIP }
- name: ROBUST_SERVER_CLUSTER_LISTEN
  value: "0.0.0.0:{{ .Values.cluster.port }}"
{{- with .Values.cluster.dataShards }}
- name: ROBUST_SERVER_CLUSTER_DATA_SHARDS
  value: {{ . | quote }}
{{- end }}
{{- if .Values.cluster.zones }}
- name: ROBUST_SERVER_CLUSTER_ZONE
  valueFrom:
    fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
{{- end }}
- name: ROBUST_SERVER_CLUSTER_PEERS
  value: {{ join "," $peers | quote }}
- name: ROBUST_SERVER_CLUSTER_SECRET
  valueFrom:
    secretKeyRef: { name: {{ .Values.cluster.existingSecret }}, key: secret }
{{- if eq .component "storage" }}
- name: ROBUST_SERVER_CLUSTER_ROLES
  value: meta,engine
- name: ROBUST_SERVER_CLUSTER_ADVERTISE
  value: "$(ROBUST_SERVER_NODE_NAME).{{ $domain }}"
{{- else }}
- name: ROBUST_SERVER_CLUSTER_ROLES
  value: broker
- name: ROBUST_SERVER_CLUSTER_ADVERTISE
  value: "$(POD_IP):{{ .Values.cluster.port }}"
- name: ROBUST_SERVER_NODE_LAME_DUCK_ON_SIGTERM
  value: "true"
- name: ROBUST_SERVER_NODE_LAME_DUCK_DURATION
  value: {{ int .Values.cluster.brokers.disconnectSeconds }}s
{{- with .Values.cluster.brokers.external.domain }}
- name: ROBUST_SERVER_CLUSTER_CLIENT_HOST
  value: "$(ROBUST_SERVER_NODE_NAME).{{ . }}"
{{- if $.Values.ports.remoting }}
- name: ROBUST_SERVER_ROCKETMQ_REMOTING_ADVERTISED_ADDRESS
  value: "$(ROBUST_SERVER_NODE_NAME).{{ . }}:{{ $.Values.ports.remoting }}"
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The seconds for which a pod waits until it can be stopped. Fewer than three nodes never can. */ -}}
{{- define "robustmq.stopWait" -}}
{{- if and (eq (.component | default "") "storage") (ge (int .Values.cluster.replicas) 3) -}}
{{ int .Values.cluster.stopWaitSeconds }}
{{- else -}}
0
{{- end }}
{{- end }}

{{- /* The settings of every pod. */ -}}
{{- define "robustmq.pod" -}}
serviceAccountName: {{ .Values.serviceAccount.existingName | default (include "robustmq.name" .) }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $isBroker := eq (.component | default "") "broker" }}
terminationGracePeriodSeconds: {{ add 60 (ternary .Values.cluster.brokers.disconnectSeconds (include "robustmq.stopWait" .) $isBroker) }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* Spreads the pods of `.component` over the machines and zones. */ -}}
{{- define "robustmq.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "robustmq.selector" . | nindent 8 }}
        app.kubernetes.io/component: {{ .component }}
  {{- if .Values.cluster.zones }}
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: {{ ne .component "broker" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    labelSelector:
      matchLabels: {{- include "robustmq.selector" . | nindent 8 }}
        app.kubernetes.io/component: {{ .component }}
  {{- end }}
{{- end }}

{{- /* The pod template of a cluster node. `.component` is storage or broker. */ -}}
{{- define "robustmq.node" -}}
metadata:
  labels: {{- include "robustmq.labels" . | nindent 4 }}
    app.kubernetes.io/component: {{ .component }}
    {{- with .Values.podLabels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  annotations:
    checksum/config: {{ .Values.config | sha256sum }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "robustmq.pod" . | nindent 2 }}
  {{- include "robustmq.spread" . | nindent 2 }}
  containers:
    - name: robust-server
      args: [start, --config, /etc/robust/robust.toml]
      ports:
        - name: cluster
          containerPort: {{ .Values.cluster.port }}
        {{- range $name, $port := include "robustmq.ports" . | fromYaml }}
        {{- if and $port (or (eq $.component "broker") (hasPrefix "http" $name)) }}
        - name: {{ $name }}
          containerPort: {{ $port }}
        {{- end }}
        {{- end }}
      startupProbe:
        httpGet: { path: /health/startup, port: http }
        periodSeconds: 2
        failureThreshold: 300
      {{- with int (include "robustmq.stopWait" .) }}
      lifecycle:
        preStop:
          exec:
            command: [/robust-server, healthcheck, --config, /etc/robust/robust.toml, --stoppable, "--wait={{ . }}"]
      {{- end }}
      {{- if and (eq .component "broker") (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
      lifecycle:
        # The listeners stay open until the Service has stopped routing to this pod.
        preStop:
          sleep: { seconds: 5 }
      {{- end }}
      readinessProbe:
        {{- if eq .component "storage" }}
        # No client is routed to this pod. An update or an eviction continues when its replicas are in sync.
        httpGet: { path: /health/ready, port: http }
        {{- else }}
        # The pod stays ready during a failover, and while the disks are full.
        httpGet: { path: /health/available, port: http }
        {{- end }}
        periodSeconds: 2
        failureThreshold: 4
      livenessProbe:
        httpGet: { path: /health/live, port: http }
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      {{- include "robustmq.container" . | nindent 6 }}
  volumes: {{- include "robustmq.volumes" . | nindent 4 }}
{{- end }}

{{- define "robustmq.volumes" -}}
- name: config
  configMap:
    name: {{ include "robustmq.name" . }}
{{- with .Values.tls.secretName }}
- name: tls
  secret:
    secretName: {{ . }}
{{- end }}
{{- with .Values.extraVolumes }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{- /* The volume claim of a node that stores data. */ -}}
{{- define "robustmq.claim" -}}
- metadata:
    name: data
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .Values.storage.className }}
    storageClassName: {{ . | quote }}
    {{- end }}
    resources:
      requests:
        storage: {{ .Values.storage.size }}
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

{{- define "robustmq.servicePorts" }}
{{- range $name, $port := include "robustmq.ports" . | fromYaml }}
{{- if $port }}
- name: {{ $name }}
  port: {{ $port }}
  targetPort: {{ $name }}
{{- end }}
{{- end }}
{{- end }}

{{- /* Settings shared by all containers. The mounts come last, so that a container can append to them. */ -}}
{{- define "robustmq.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  {{- range $name, $port := omit (include "robustmq.ports" . | fromYaml) "kafka-internal" }}
  {{- $addresses := list }}
  {{- range list $port (and (eq $name "kafka") (index $.Values.ports "kafka-internal")) | compact }}
  {{- $addresses = append $addresses (printf "0.0.0.0:%d" (int .)) }}
  {{- end }}
  {{- /* The name of a port has at most 15 characters, so that of rocketmq_remoting is shortened. */}}
  - name: ROBUST_SERVER_{{ $name | replace "remoting" "rocketmq-remoting" | upper | replace "-" "_" }}_LISTEN
    value: {{ join "," $addresses | default "[]" | quote }}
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
  {{- with .Values.advertiseRemoting }}
  - name: ROBUST_SERVER_ROCKETMQ_REMOTING_ADVERTISED_ADDRESS
    value: {{ . | quote }}
  {{- end }}
  {{- if .Values.allowRemoteWithoutAuthentication }}
  - name: ROBUST_SERVER_SECURITY_ALLOW_REMOTE_WITHOUT_AUTHENTICATION
    value: "true"
  {{- end }}
  {{- if .component }}
  {{- include "robustmq.clusterEnv" . | nindent 2 }}
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- $isBroker := eq (.component | default "") "broker" }}
resources: {{- toYaml (and $isBroker .Values.cluster.brokers.resources | default .Values.resources) | nindent 2 }}
volumeMounts:
  {{- if not $isBroker }}
  - name: data
    mountPath: /data
  {{- end }}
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
