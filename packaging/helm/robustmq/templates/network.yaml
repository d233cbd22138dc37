{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    {{- if .Values.cluster.enabled }}
    - from:
        - podSelector:
            matchLabels: {{- include "robustmq.selector" . | nindent 14 }}
      ports:
        - port: cluster
        - port: http
    {{- end }}
    - from:
        - namespaceSelector: {{- toYaml .Values.networkPolicy.namespaceSelector | nindent 12 }}
      ports:
        {{- range $name, $port := include "robustmq.ports" . | fromYaml }}
        {{- if $port }}
        - port: {{ $name }}
        {{- end }}
        {{- end }}
{{- end }}
