{{- /* Creates the users of the generated tokens. This is no hook, because `helm --wait` first waits for their pods. */}}
{{- $keys := list }}
{{- if or (.Values.backup).enabled (.Values.archive).enabled }}{{ $keys = append $keys "backup" }}{{ end }}
{{- if .Values.gateway.enabled }}{{ $keys = append $keys "gateway" }}{{ end }}
{{- if (.Values.serviceMonitor).enabled }}{{ $keys = append $keys "metrics" }}{{ end }}
{{- if and $keys .Values.store.enabled (not .Values.store.insecure) }}
{{- $variables := list (dict "name" "KVCTL_ENDPOINTS" "value" (include "kvstore.endpoints" (list . .Values.store.replicas))) }}
{{- range $keys }}
{{- $variables = append $variables (include "kvstore.token" (list $ (print "TOKEN_" (upper .)) .) | fromJson) }}
{{- end }}
{{- $metadata := include "kvstore.podMetadata" (list . "check" (.Values.checks | default dict)) }}
{{- $pod := include "kvstore.checkPod" (list . $variables (concat (list "python" "-c" (.Files.Get "files/add_users.py")) $keys)) }}
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job cannot be changed, so another pod needs another name. Each upgrade runs it again.
  name: {{ include "kvstore.name" . }}-users-{{ print .Release.Revision $metadata $pod | sha256sum | trunc 8 }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  template:
    metadata: {{- $metadata | nindent 6 }}
    spec: {{- $pod | nindent 6 }}
{{- end }}
