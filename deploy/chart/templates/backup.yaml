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
          {{- $command := list "create" "/backups" "--keep" (int .keep | toString) "-o" "jsonl" }}
          {{- include "kvstore.backupContainer" (list $ $name . $command) | nindent 10 }}
{{- end }}
{{- end }}
