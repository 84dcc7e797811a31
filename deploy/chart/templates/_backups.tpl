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

{{- /* Their container and volumes. Also takes whether it restores, and the command. */}}
{{- define "kvstore.backupContainer" -}}
{{- $root := first . }}
{{- $name := index . 1 }}
{{- $command := last . }}
{{- $tls := include "kvstore.requiresTls" $root }}
{{- $endpoints := include "kvstore.endpoints" (list $root $root.Values.store.replicas) }}
{{- $restores := index . 3 }}
{{- with index . 2 -}}
{{- $token := include "kvstore.token" (list $root "KVCTL_TOKEN" "backup") }}
{{- $variables := .environment | default list }}
{{- /* A new cluster knows only the token that it was founded with. An optional one may not exist. */}}
{{- with and $restores (include "kvstore.adminToken" (list $root "KVCTL_TOKEN")) }}
{{- $token = . }}
{{- if not (or $root.Values.store.insecure (dig "valueFrom" "secretKeyRef" "optional" false (fromJson .))) }}
{{- range $variables }}{{ if eq .name "KVCTL_TOKEN" }}{{ $variables = without $variables . }}{{ end }}{{ end }}
{{- end }}
{{- end -}}
containers:
  - name: backup
    {{- include "kvstore.container" $root | nindent 4 }}
    command: {{ toJson $command }}
    env: {{- include "kvstore.kvctlVariables" (list $endpoints (and $tls "/etc/kvstore-ca/ca.crt") $token $variables) | nindent 6 }}
    resources: {{- toYaml .resources | nindent 6 }}
    volumeMounts:
      - {name: backups, mountPath: /backups}
      - {name: scratch, mountPath: /var/tmp}
      {{- if $tls }}
      - {name: store-ca, mountPath: /etc/kvstore-ca}
      {{- end }}
volumes:
  - name: backups
    persistentVolumeClaim: {claimName: {{ .storage.existingClaim | default $name | quote }}}
  {{- if $tls }}
  - {{ include "kvstore.caVolume" (list "store-ca" (include "kvstore.tlsSecret" $root)) }}
  {{- end }}
  - {name: scratch, emptyDir: {}}
{{- end }}
{{- end }}

{{- /*
A shell command that restores the claim into a new cluster, and tries until that is done or needless. It has the
release's revision, so that each upgrade runs it again.
*/}}
{{- define "kvstore.restore" -}}
: revision {{ .Release.Revision }};
{{- with .Values.restore }} until kvctl backup restore /backups/{{ .directory | default "" | trimPrefix "/backups/" }} --once{{ with .at }} --at {{ . }}{{ end }}{{ if .shiftDeadlines }} --shift-deadlines{{ end }}; do sleep 5; done
{{- end }}
{{- end }}
