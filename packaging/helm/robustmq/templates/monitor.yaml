{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
    # The brokers would otherwise be scraped twice.
    matchExpressions:
      - { key: app.kubernetes.io/component, operator: NotIn, values: [external] }
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      {{- with .Values.serviceMonitor.loginSecret }}
      basicAuth:
        username: { name: {{ . }}, key: username }
        password: { name: {{ . }}, key: password }
      {{- end }}
{{- end }}
