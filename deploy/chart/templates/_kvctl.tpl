{{- /* Not empty if clients must use TLS. While allowPlain is set, some nodes may not have it yet. */}}
{{- define "kvstore.requiresTls" -}}
{{ if and (include "kvstore.tlsSecret" .) (not .Values.store.tls.allowPlain) }}true{{ end }}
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

{{- /*
Takes the endpoints, the CA's file and a token's variable, each if any, and the user's variables, which replace those of
the same name.
*/}}
{{- define "kvstore.kvctlVariables" -}}
{{- $own := dict }}
{{- with first . }}{{ $_ := set $own "KVCTL_ENDPOINTS" (dict "name" "KVCTL_ENDPOINTS" "value" .) }}{{ end }}
{{- with index . 1 }}{{ $_ := set $own "KVCTL_CA" (dict "name" "KVCTL_CA" "value" .) }}{{ end }}
{{- with index . 2 }}{{ $_ := set $own (fromJson .).name (fromJson .) }}{{ end }}
{{- $variables := last . | default list }}
{{- range $variables }}{{ $_ := unset $own .name }}{{ end }}
{{- range $own }}{{ $variables = prepend $variables . }}{{ end }}
{{- toYaml $variables }}
{{- end }}

{{- /* Takes the names of a volume and a Secret. Only the CA certificate: clients must not see the keys of nodes. */}}
{{- define "kvstore.caVolume" -}}
{name: {{ first . }}, secret: {secretName: {{ last . | quote }}, items: [{key: ca.crt, path: ca.crt}]}}
{{- end }}
