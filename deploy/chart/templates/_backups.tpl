{{- /* The volume claim of backup.yaml and archive.yaml. Takes the root, the name, and their section of the values. */}}
{{- define "kvstore.backupClaim" -}}
{{- $root := first . }}
{{- $name := index . 1 }}
{{- with last . }}
{{- if not .storage.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $root | nindent 4 }}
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
{{- end }}
{{- end }}

{{- /* Their container and volumes. Also takes the arguments of `kvctl backup`. */}}
{{- define "kvstore.backupContainer" -}}
{{- $root := first . }}
{{- $name := index . 1 }}
{{- $arguments := last . }}
{{- /* While allowPlain is set, some nodes may not have TLS yet. */}}
{{- $tls := and $root.Values.store.tls.secret (not $root.Values.store.tls.allowPlain) }}
{{- with index . 2 -}}
containers:
  - name: backup
    {{- include "kvstore.container" $root | nindent 4 }}
    command: {{ concat (list "kvctl" "backup") $arguments | toJson }}
    env:
      - {name: KVCTL_ENDPOINTS, value: "{{ if $tls }}https://{{ end }}{{ include "kvstore.clients" $root }}:7401"}
      {{- if $tls }}
      - {name: KVCTL_CA, value: /etc/kvstore-ca/ca.crt}
      {{- end }}
      {{- with .environment }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    resources: {{- toYaml .resources | nindent 6 }}
    volumeMounts:
      - {name: backups, mountPath: /backups}
      {{- if $tls }}
      - {name: store-ca, mountPath: /etc/kvstore-ca}
      {{- end }}
volumes:
  - name: backups
    persistentVolumeClaim: {claimName: {{ .storage.existingClaim | default $name | quote }}}
  {{- if $tls }}
  # Only the CA certificate: kvctl must not see the private keys of the nodes.
  - name: store-ca
    secret: {secretName: {{ $root.Values.store.tls.secret }}, items: [{key: ca.crt, path: ca.crt}]}
  {{- end }}
{{- end }}
{{- end }}
