{{- if .Values.restore.enabled }}
{{- $isCluster := .Values.cluster.enabled }}
{{- $parts := int .Values.restore.parts }}
{{- if gt $parts (ternary .Values.cluster.replicas 1 $isCluster | int) }}
{{- fail "restore.parts is larger than the number of storage nodes; lower it" }}
{{- end }}
{{- if and (gt $parts 1) (or (empty .Values.restore.arguments) (has "--from-tier" .Values.restore.arguments)) }}
{{- fail "restore.parts needs the id of a backup in restore.arguments; --from-tier needs only one part" }}
{{- end }}
{{- $context := dict "Values" .Values "Chart" .Chart "Release" .Release "component" (ternary "storage" "" $isCluster) }}
{{- range $index := until $parts }}
{{- with $context }}
{{- /* The StatefulSet later finds the claim by this name. */}}
{{- $claim := printf "data-%s-%d" (include (ternary "robustmq.storage" "robustmq.name" $isCluster) .) $index }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels: {{- include "robustmq.selector" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
    argocd.argoproj.io/compare-options: IgnoreExtraneous
spec: {{- (include "robustmq.claim" . | fromYamlArray | first).spec | toYaml | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "robustmq.name" . }}-restore-{{ $index }}
  labels: {{- include "robustmq.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{- include "robustmq.labels" . | nindent 8 }}
        app.kubernetes.io/component: restore
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "robustmq.pod" . | nindent 6 }}
      {{- /* The place of this pod decides that of the volume. */}}
      {{- include "robustmq.spread" (merge (dict "component" "restore") .) | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: restore
          args:
            - restore
            - --config=/etc/robust/robust.toml
            {{- if $isCluster }}
            - --init
            {{- end }}
            {{- if gt $parts 1 }}
            - --part={{ add1 $index }}/{{ $parts }}
            {{- end }}
            {{- range .Values.restore.arguments }}
            - {{ quote . }}
            {{- end }}
          {{- include "robustmq.container" . | nindent 10 }}
      volumes: {{- include "robustmq.volumes" . | nindent 8 }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ $claim }}
{{- end }}
{{- end }}
{{- end }}
