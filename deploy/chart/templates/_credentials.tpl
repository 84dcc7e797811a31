{{- /* The Secret that credentials.yaml generates for a new cluster. */}}
{{- define "kvstore.credentials" -}}
{{ include "kvstore.name" . }}-credentials
{{- end }}

{{- /* Not empty if each pod signs its own certificate with the generated CA. */}}
{{- define "kvstore.signs" -}}
{{ if not (or .Values.store.insecure .Values.store.tls.secret) }}true{{ end }}
{{- end }}

{{- /* The Secret with ca.crt. Empty if the store has no TLS. */}}
{{- define "kvstore.tlsSecret" -}}
{{ if include "kvstore.signs" . }}{{ include "kvstore.credentials" . }}{{ else }}{{ .Values.store.tls.secret }}{{ end }}
{{- end }}

{{- /*
A variable with a generated token, as JSON, or nothing for a store without TLS. Takes the root, the variable's name and
the key. A cluster with its own certificates may be older than that Secret.
*/}}
{{- define "kvstore.token" -}}
{{- $root := first . }}
{{- if include "kvstore.tlsSecret" $root }}
{{- $source := dict "name" (include "kvstore.credentials" $root) "key" (last .) "optional" (not (include "kvstore.signs" $root)) }}
{{- toJson (dict "name" (index . 1) "valueFrom" (dict "secretKeyRef" $source)) }}
{{- end }}
{{- end }}

{{- /* The same for the administrator's token, which store.environment may replace. Takes the root and the name. */}}
{{- define "kvstore.adminToken" -}}
{{- $found := include "kvstore.token" (append . "admin") }}
{{- range (first .).Values.store.environment }}
{{- if eq .name "KVCTL_TOKEN" }}{{ $found = toJson (set (deepCopy .) "name" (last $)) }}{{ end }}
{{- end }}
{{- $found }}
{{- end }}
