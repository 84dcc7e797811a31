{{- /* `helm upgrade --reuse-values` may leave this section out. */}}
{{- if (.Values.archive).enabled }}
{{- if not .Values.store.enabled }}
{{- fail "archive.enabled: needs store.enabled: there is no store to follow" }}
{{- end }}
{{- $name := printf "%s-archive" (include "kvstore.name" .) }}
{{- $defaults := dict "fullEvery" "24h" "keep" 7 "storage" (dict "size" "50Gi") "resources" dict "pod" dict }}
{{- with merge (deepCopy .Values.archive) $defaults }}
{{- include "kvstore.backupClaim" (list $ $name .) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  # Only one archiver at a time can write the directory.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: archive
  template:
    metadata: {{- include "kvstore.podMetadata" (list $ "archive" .) | nindent 6 }}
    spec:
      {{- include "kvstore.pod" (list $ dict .pod) | nindent 6 }}
      {{- $command := list "kvctl" "backup" "follow" "/backups" "--keep" (int .keep | toString) "--full-every" .fullEvery }}
      {{- $restores := eq (toString ($.Values.restore).from) "archive" }}
      {{- if $restores }}
      {{- /* In this pod, because the claim may be mounted on only one machine. */}}
      {{- $command = list "sh" "-c" (printf "%s & exec %s" (include "kvstore.restore" $) (join " " $command)) }}
      {{- end }}
      {{- $_ := set . "environment" (append (.environment | default list) (dict "name" "KVCTL_AWAIT_RESTORE" "value" "1")) }}
      {{- include "kvstore.backupContainer" (list $ $name . $restores $command) | nindent 6 }}
{{- end }}
{{- end }}
