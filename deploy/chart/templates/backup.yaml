{{- /* `helm upgrade --reuse-values` from a chart without backups has no such section. */}}
{{- if (.Values.backup).enabled }}
{{- if not .Values.store.enabled }}
{{- fail "backup.enabled: needs store.enabled: there is no store to back up" }}
{{- end }}
{{- $name := printf "%s-backup" (include "kvstore.name" .) }}
{{- $defaults := dict "schedule" "0 3 * * *" "timeZone" "Etc/UTC" "hoursMax" 12 "keep" 7 "storage" (dict "size" "20Gi") "resources" dict "pod" dict }}
{{- with merge (deepCopy .Values.backup) $defaults }}
{{- include "kvstore.backupClaim" (list $ $name .) }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  timeZone: {{ .timeZone | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs would block all later ones.
      activeDeadlineSeconds: {{ mul .hoursMax 3600 }}
      template:
        metadata: {{- include "kvstore.podMetadata" (list $ "backup" .) | nindent 10 }}
        spec:
          {{- include "kvstore.pod" (list $ (dict "restartPolicy" "Never") .pod) | nindent 10 }}
          {{- $command := list "kvctl" "backup" "create" "/backups" "--keep" (int .keep | toString) "-o" "jsonl" }}
          {{- include "kvstore.backupContainer" (list $ $name . false $command) | nindent 10 }}
{{- $restores := eq (toString ($.Values.restore).from) "backup" }}
{{- if or $restores (not .storage.existingClaim) }}
{{- /* Some storage binds a claim only when a pod mounts it, and `helm --wait` waits for that. */}}
{{- $command = list "test" "-w" "/backups" }}
{{- if $restores }}{{ $command = list "sh" "-c" (printf "trap 'exit 1' TERM; %s & wait" (include "kvstore.restore" $)) }}{{ end }}
{{- $metadata := include "kvstore.podMetadata" (list $ "backup" .) }}
{{- $pod := include "kvstore.pod" (list $ (dict "restartPolicy" "Never") .pod) }}
{{- $container := include "kvstore.backupContainer" (list $ $name . $restores $command) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  # The pod of a Job cannot be changed, so another pod needs another name.
  name: {{ include "kvstore.name" $ }}-{{ ternary "restore" "mount" $restores }}-{{ print $metadata $pod $container | sha256sum | trunc 8 }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  template:
    metadata: {{- $metadata | nindent 6 }}
    spec:
      {{- $pod | nindent 6 }}
      {{- $container | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
