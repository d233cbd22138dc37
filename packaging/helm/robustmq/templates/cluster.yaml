{{- with int .Values.cluster.dataShards }}
{{- $nodes := int $.Values.cluster.replicas }}
{{- if not $.Values.cluster.enabled }}
{{- fail "cluster.dataShards needs cluster.enabled=true" }}
{{- else if gt (mul . (min $nodes 3)) (mul $nodes 12) }}
{{- fail "cluster.dataShards is too large: a storage node holds at most 12 shards, so raise cluster.replicas" }}
{{- end }}
{{- end }}
{{- if .Values.cluster.enabled }}
{{- $name := include "robustmq.name" . }}
{{- $storage := include "robustmq.storage" . }}
{{- $brokers := .Values.cluster.brokers }}
{{- $context := dict "Values" .Values "Chart" .Chart "Release" .Release }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $storage }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # The nodes must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "robustmq.selector" . | nindent 4 }}
    app.kubernetes.io/component: storage
  ports:
    - name: cluster
      port: {{ .Values.cluster.port }}
    - name: http
      port: {{ .Values.ports.http }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $storage }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.cluster.replicas }}
  serviceName: {{ $storage }}
  # No node is ready until a majority runs.
  podManagementPolicy: Parallel
  # A restarted node must have been in sync for this long before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
      app.kubernetes.io/component: storage
  template: {{- include "robustmq.node" (set $context "component" "storage") | nindent 4 }}
  volumeClaimTemplates: {{- include "robustmq.claim" . | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-broker
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  {{- if not $brokers.autoscaling.enabled }}
  replicas: {{ $brokers.replicas }}
  {{- end }}
  selector:
    matchLabels: {{- include "robustmq.selector" . | nindent 6 }}
      app.kubernetes.io/component: broker
  template: {{- include "robustmq.node" (set $context "component" "broker") | nindent 4 }}
{{- if $brokers.autoscaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-broker
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  scaleTargetRef: { apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-broker }
  minReplicas: {{ $brokers.autoscaling.minReplicas }}
  maxReplicas: {{ $brokers.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: { type: Utilization, averageUtilization: {{ $brokers.autoscaling.targetCPUUtilizationPercentage }} }
{{- end }}
{{- range $component := list "storage" "broker" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-{{ $component }}
  labels: {{- include "robustmq.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "robustmq.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
{{- end }}
{{- if not .Values.cluster.existingSecret }}
{{- $secret := include "robustmq.clusterSecret" . }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  # An existing secret is kept.
  secret: {{ dig "data" "secret" (randAlphaNum 48 | b64enc) (lookup "v1" "Secret" .Release.Namespace $secret) }}
{{- end }}
{{- if .Release.IsInstall }}
---
# Founds the cluster and creates the first user. It is not a post-install hook, because `helm install --wait` would run
# that only after the pods are ready, which needs a cluster.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{- include "robustmq.labels" . | nindent 8 }}
        app.kubernetes.io/component: init
    spec:
      {{- include "robustmq.pod" . | nindent 6 }}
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
                secretKeyRef: { name: {{ include "robustmq.clusterSecret" . }}, key: secret }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources: {{- toYaml .Values.resources | nindent 12 }}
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
{{- end }}
