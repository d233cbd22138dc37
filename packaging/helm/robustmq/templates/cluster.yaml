{{- with int .Values.cluster.dataShards }}
{{- $nodes := int $.Values.cluster.replicas }}
{{- if not $.Values.cluster.enabled }}
{{- fail "cluster.dataShards needs cluster.enabled=true" }}
{{- else if gt (mul . (min $nodes 3)) (mul $nodes 12) }}
{{- fail "cluster.dataShards is too large: a storage node holds at most 12 shards, so raise cluster.replicas" }}
{{- end }}
{{- end }}
{{- if .Values.cluster.enabled }}
{{- if not .Values.cluster.existingSecret }}
{{- /* `helm template` cannot look up a generated secret, and a new one would split the cluster at its next update. */}}
{{- fail "a cluster needs cluster.existingSecret; create it with: kubectl create secret generic NAME --from-literal=secret=$(openssl rand -hex 32) --from-literal=password=$(openssl rand -hex 16)" }}
{{- end }}
{{- end }}
{{- if and .Values.cluster.enabled (not .Values.restore.enabled) }}
{{- $name := include "robustmq.name" . }}
{{- $storage := include "robustmq.storage" . }}
{{- $brokers := .Values.cluster.brokers }}
{{- $context := dict "Values" .Values "Chart" .Chart "Release" .Release "Capabilities" .Capabilities }}
{{- /* An address of its own needs a stable name. */}}
{{- $brokerKind := empty $brokers.external.domain | ternary "Deployment" "StatefulSet" }}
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
kind: {{ $brokerKind }}
metadata:
  name: {{ $name }}-broker
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  {{- if $brokers.external.domain }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  {{- end }}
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
  scaleTargetRef: { apiVersion: apps/v1, kind: {{ $brokerKind }}, name: {{ $name }}-broker }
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
{{- with $brokers.external.domain }}
{{- if or $.Values.advertise $.Values.advertiseRemoting }}
{{- fail "cluster.brokers.external.domain gives each broker its own address; remove advertise and advertiseRemoting" }}
{{- end }}
{{- range until (ternary $brokers.autoscaling.maxReplicas $brokers.replicas $brokers.autoscaling.enabled | int) }}
{{- $pod := printf "%s-broker-%d" $name . }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  labels: {{- include "robustmq.labels" $ | nindent 4 }}
    app.kubernetes.io/component: external
  annotations:
    external-dns.alpha.kubernetes.io/hostname: {{ $pod }}.{{ $brokers.external.domain }}
    {{- with $brokers.external.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  type: LoadBalancer
  # A load balancer could otherwise close all connections when the broker begins to stop.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports: {{- include "robustmq.servicePorts" $ | indent 4 }}
{{- end }}
{{- end }}
{{- end }}
