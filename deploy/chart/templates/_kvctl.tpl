{{- /* Not empty if clients must use TLS. While allowPlain is set, some nodes may not have it yet. */}}
{{- define "kvstore.requiresTls" -}}
{{ if and .Values.store.tls.secret (not .Values.store.tls.allowPlain) }}true{{ end }}
{{- end }}

{{- /*
The addresses of the first pods. Takes the root, their number, and the names of further pods. Administration cannot use
the Service for clients, which leads nowhere while no pod is ready, as during a restore.
*/}}
{{- define "kvstore.endpoints" -}}
{{- $root := first . }}
{{- $pods := rest (rest .) }}
{{- range until (index . 1 | int) }}
{{- $pods = append $pods (printf "%s-%d" (include "kvstore.name" $root) .) }}
{{- end }}
{{- range $index, $pod := $pods }}
{{- if $index }},{{ end }}{{ if include "kvstore.requiresTls" $root }}https://{{ end }}{{ $pod }}.{{ include "kvstore.nodes" $root }}:7401
{{- end }}
{{- end }}

{{- /* Takes the endpoints, the CA's file if any, and the user's variables, which replace those of the same name. */}}
{{- define "kvstore.kvctlVariables" -}}
{{- $own := dict "KVCTL_ENDPOINTS" (first .) "KVCTL_CA" (index . 1) }}
{{- $variables := last . | default list }}
{{- range $variables }}{{ $_ := unset $own .name }}{{ end }}
{{- range $name, $value := $own }}
{{- if $value }}{{ $variables = prepend $variables (dict "name" $name "value" $value) }}{{ end }}
{{- end }}
{{- toYaml $variables }}
{{- end }}

{{- /* Takes the names of a volume and a Secret. Only the CA certificate: clients must not see the keys of nodes. */}}
{{- define "kvstore.caVolume" -}}
{name: {{ first . }}, secret: {secretName: {{ last . | quote }}, items: [{key: ca.crt, path: ca.crt}]}}
{{- end }}
