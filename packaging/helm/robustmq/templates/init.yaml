{{- /* Founds the cluster and creates the first user, unless they exist. */ -}}
{{- define "robustmq.init" -}}
{{- $storage := include "robustmq.storage" . -}}
metadata:
  labels: {{- include "robustmq.labels" . | nindent 4 }}
    app.kubernetes.io/component: init
spec:
  {{- include "robustmq.pod" . | nindent 2 }}
  restartPolicy: OnFailure
  containers:
    - name: init
      image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args:
        - init-cluster
        - {{ $storage }}-0.{{ $storage }}.{{ .Release.Namespace }}.svc:{{ .Values.ports.http }}
        {{- if .Values.allowRemoteWithoutAuthentication }}
        - --no-user
        {{- else }}
        - --password-file=/etc/robust-admin/password
        {{- end }}
      env:
        - name: ROBUST_CLUSTER_SECRET
          valueFrom:
            secretKeyRef: { name: {{ .Values.cluster.existingSecret }}, key: secret }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      resources: {{- toYaml .Values.resources | nindent 8 }}
  {{- if not .Values.allowRemoteWithoutAuthentication }}
      volumeMounts:
        - name: admin
          mountPath: /etc/robust-admin
          readOnly: true
  volumes:
    - name: admin
      secret:
        secretName: {{ include "robustmq.admin" . }}
  {{- end }}
{{- end }}

{{- if and .Values.cluster.enabled (not .Values.restore.enabled) }}
{{- $pod := include "robustmq.init" . }}
# This is not a post-install hook, because `helm install --wait` would run that only after the pods are ready, which needs
# a cluster. The pod of a Job is immutable, so a changed pod gets a new Job.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name | trunc 44 }}-init-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  template: {{- $pod | nindent 4 }}
{{- end }}
