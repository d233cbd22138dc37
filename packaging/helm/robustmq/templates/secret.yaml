{{- if not (or .Values.admin.existingSecret .Values.allowRemoteWithoutAuthentication) }}
{{- $name := include "robustmq.admin" . }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
  annotations:
    # The Secret outlives the release, like the volume that stores the user.
    helm.sh/resource-policy: keep
data:
  # An existing password is kept.
  password: {{ dig "data" "password" (randAlphaNum 24 | b64enc) (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- end }}
