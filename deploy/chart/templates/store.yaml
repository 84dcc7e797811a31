{{- if .Values.store.enabled }}
{{- $name := include "kvstore.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
  # Tells checks.yaml whether an upgrade restarts pods.
  annotations: {checksum/pods: {{ include "kvstore.storePods" . | sha256sum | quote }}}
spec:
  replicas: {{ .Values.store.replicas }}
  serviceName: {{ $name }}-nodes
  # Start all pods at once, because no pod is ready before all founders run. Updates still go pod by pod.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "kvstore.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
  {{- include "kvstore.storePods" . | nindent 2 }}
  volumeClaimTemplates:
    # The API server adds these two fields, so tools like Argo CD would see a difference without them.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.store.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .Values.store.storage.size }}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvstore.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
{{- end }}
