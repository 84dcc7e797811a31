{{- /* `helm upgrade --reuse-values` from a chart without backups has no such section. */}}
{{- if (.Values.backup).enabled }}
{{- if not .Values.store.enabled }}
{{- fail "backup.enabled: needs store.enabled: there is no store to back up" }}
{{- end }}
{{- $name := printf "%s-backup" (include "kvstore.name" .) }}
{{- /* While allowPlain is set, some nodes may not have TLS yet. */}}
{{- $tls := and .Values.store.tls.secret (not .Values.store.tls.allowPlain) }}
{{- $defaults := dict "schedule" "0 3 * * *" "timeZone" "Etc/UTC" "hoursMax" 12 "keep" 7 "storage" (dict "size" "20Gi") "resources" dict "pod" dict }}
{{- with merge (deepCopy .Values.backup) $defaults }}
{{- if not .storage.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
  # Backups outlive the release.
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .storage.className }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources: {requests: {storage: {{ .storage.size | quote }}}}
---
{{- end }}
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
        metadata:
          labels: {{- include "kvstore.selector" $ | nindent 12 }}
            app.kubernetes.io/component: backup
        spec:
          {{- include "kvstore.pod" (list $ (dict "restartPolicy" "Never") .pod) | nindent 10 }}
          containers:
            - name: backup
              {{- include "kvstore.container" $ | nindent 14 }}
              command: [kvctl, backup, create, /backups, --keep, {{ int .keep | quote }}, -o, jsonl]
              env:
                - {name: KVCTL_ENDPOINTS, value: "{{ if $tls }}https://{{ end }}{{ include "kvstore.clients" $ }}:7401"}
                {{- if $tls }}
                - {name: KVCTL_CA, value: /etc/kvstore-ca/ca.crt}
                {{- end }}
                {{- with .environment }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              resources: {{- toYaml .resources | nindent 16 }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                {{- if $tls }}
                - {name: store-ca, mountPath: /etc/kvstore-ca}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ .storage.existingClaim | default $name | quote }}}
            {{- if $tls }}
            # Only the CA certificate: the job must not see the private keys of the nodes.
            - name: store-ca
              secret: {secretName: {{ $.Values.store.tls.secret }}, items: [{key: ca.crt, path: ca.crt}]}
            {{- end }}
{{- end }}
{{- end }}
