{{- if not (or .Values.cluster.enabled .Values.admin.existingSecret .Values.allowRemoteWithoutAuthentication) }}
{{- $name := include "robustmq.admin" . }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
  annotations:
    # The Secret outlives the release, like the volume that stores the user.
    helm.sh/resource-policy: keep
# `helm template` generates a new password each time, which must not replace the real one.
immutable: true
data:
  # An existing password is kept.
  password: {{ dig "data" "password" (randAlphaNum 24 | b64enc) (lookup "v1" "Secret" .Release.Namespace $name) }}
{{- end }}
