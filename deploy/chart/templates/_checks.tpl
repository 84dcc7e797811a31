{{- /* The pod of checks.yaml and test.yaml. Takes the root and the command. */}}
{{- define "kvstore.checkPod" -}}
{{- $root := first . }}
{{- $store := $root.Values.store }}
{{- $shared := pick ($store.pod | default dict) "securityContext" "imagePullSecrets" "nodeSelector" "tolerations" "dnsConfig" }}
{{- include "kvstore.pod" (list $root (dict "restartPolicy" "Never") $shared) | nindent 0 }}
containers:
  - name: check
    {{- include "kvstore.container" $root | nindent 4 }}
    command: {{ last . | toStrings | toJson }}
    terminationMessagePolicy: FallbackToLogsOnError
    {{- /* The nodes' KVCTL_CA would name a volume that this pod lacks. */}}
    env:
      - {name: KVCTL_CA, value: "{{ if include "kvstore.requiresTls" $root }}/etc/kvstore-ca/ca.crt{{ end }}"}
      {{- range $store.environment }}
      {{- if eq .name "KVCTL_TOKEN" }}
      - {{ toJson . }}
      {{- end }}
      {{- end }}
    resources: {{- toYaml (($root.Values.checks).resources | default dict) | nindent 6 }}
{{- if include "kvstore.requiresTls" $root }}
    volumeMounts: [{name: store-ca, mountPath: /etc/kvstore-ca}]
volumes:
  - {{ include "kvstore.caVolume" (list "store-ca" $store.tls.secret) }}
{{- end }}
{{- end }}
