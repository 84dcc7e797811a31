{{- /* The beginning of a short-lived pod, up to its container's command. Takes the root, the pod's settings and the command. */}}
{{- define "kvstore.jobPod" -}}
{{- $root := first . }}
{{- $shared := pick ($root.Values.store.pod | default dict) "securityContext" "imagePullSecrets" "nodeSelector" "tolerations" "dnsConfig" }}
{{- include "kvstore.pod" (list $root (set (index . 1) "restartPolicy" "Never") $shared) }}
containers:
  - name: check
    {{- include "kvstore.container" $root | nindent 4 }}
    terminationMessagePolicy: FallbackToLogsOnError
    resources: {{- toYaml (($root.Values.checks).resources | default dict) | nindent 6 }}
    command: {{ last . | toStrings | toJson }}
{{- end }}

{{- /* Such a pod that administers the store. Takes the root, further variables and the command. */}}
{{- define "kvstore.checkPod" -}}
{{- $root := first . }}
{{- $tls := include "kvstore.requiresTls" $root }}
{{- include "kvstore.jobPod" (list $root dict (last .)) }}
    {{- $token := include "kvstore.adminToken" (list $root "KVCTL_TOKEN") }}
    env: {{- include "kvstore.kvctlVariables" (list "" (and $tls "/etc/kvstore-ca/ca.crt") $token (index . 1)) | nindent 6 }}
{{- if $tls }}
    volumeMounts: [{name: store-ca, mountPath: /etc/kvstore-ca}]
volumes:
  - {{ include "kvstore.caVolume" (list "store-ca" (include "kvstore.tlsSecret" $root)) }}
{{- end }}
{{- end }}
