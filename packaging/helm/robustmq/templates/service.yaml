apiVersion: v1
kind: Service
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if not .Values.cluster.enabled }}
  # The pod is not ready while its disk is full, but consumers and administrators must still reach it.
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{- include "robustmq.selector" . | nindent 4 }}
    {{- if .Values.cluster.enabled }}
    app.kubernetes.io/component: broker
    {{- end }}
  ports: {{- include "robustmq.servicePorts" . | indent 4 }}
