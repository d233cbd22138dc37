{{- if and .Values.podDisruptionBudget.enabled (not .Values.cluster.enabled) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  maxUnavailable: 0
  selector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
{{- end }}
