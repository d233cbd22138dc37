{{- if not (or .Values.cluster.enabled .Values.restore.enabled) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  # More replicas would be independent servers; see cluster.enabled.
  replicas: 1
  serviceName: {{ include "robustmq.name" . }}
  selector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "robustmq.labels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # A configuration change replaces the pod.
        checksum/config: {{ .Values.config | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "robustmq.pod" . | nindent 6 }}
      {{- if not .Values.allowRemoteWithoutAuthentication }}
      initContainers:
        # Creates the first user if none exists. Without it, no client could authenticate.
        - name: init
          args: [init, --if-needed, --password-file, /etc/robust-admin/password, --config, /etc/robust/robust.toml]
          {{- include "robustmq.container" . | nindent 10 }}
            - name: admin
              mountPath: /etc/robust-admin
              readOnly: true
      {{- end }}
      containers:
        - name: robust-server
          args: [start, --config, /etc/robust/robust.toml]
          ports:
            {{- range $name, $port := include "robustmq.ports" . | fromYaml }}
            {{- if $port }}
            - name: {{ $name }}
              containerPort: {{ $port }}
            {{- end }}
            {{- end }}
          # Recovery may take up to ten minutes.
          startupProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: { path: /health/ready, port: http }
            periodSeconds: 5
          livenessProbe:
            httpGet: { path: /health/live, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          {{- include "robustmq.container" . | nindent 10 }}
      volumes: {{- include "robustmq.volumes" . | nindent 8 }}
        {{- if not .Values.allowRemoteWithoutAuthentication }}
        - name: admin
          secret:
            secretName: {{ include "robustmq.admin" . }}
        {{- end }}
  volumeClaimTemplates: {{- include "robustmq.claim" . | nindent 4 }}
{{- end }}
