apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "robustmq.name" . }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
data:
  robust.toml: |
    {{- .Values.config | nindent 4 }}
    {{- with index .Values.ports "kafka-internal" }}
    {{- $hasOwnService := and $.Values.cluster.enabled $.Values.cluster.brokers.external.domain }}
    [[listener]]
    name = "kafka-internal"
    ports = ["{{ int . }}"]
    advertised_address = "{{ if $hasOwnService }}${node}{{ else }}{{ include "robustmq.name" $ }}{{ end }}.{{ $.Release.Namespace }}.svc:{{ int . }}"
    {{- end }}
