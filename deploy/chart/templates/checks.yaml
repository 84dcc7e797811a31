{{- /* Refuses changes that would cost a shard its majority. Under `helm template`, `lookup` finds nothing. */}}
{{- $checks := .Values.checks | default dict }}
{{- if and .Values.store.enabled (dig "enabled" true $checks) }}
{{- $name := include "kvstore.name" . }}
{{- $store := .Values.store }}

{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-nodes" $name) }}
{{- $founders := len (index .data "cluster.yaml" | fromYaml).nodes }}
{{- if ne $founders (int $store.founders) }}
{{- fail (printf "store.founders: expected %d, as at the install, found %d. Set it back, and change the number of pods with store.replicas" $founders (int $store.founders)) }}
{{- end }}
{{- $tls := (index .data "cluster.yaml" | fromYaml).tls }}
{{- if and $tls (not $tls.allow_plain) (not (include "kvstore.tlsSecret" $)) }}
{{- fail "store.insecure: the nodes speak only TLS, so they would refuse a pod without it. Leave this value out, or keep store.tls.secret" }}
{{- end }}
{{- end }}

{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $next := include "kvstore.tlsSecret" . }}
{{- range dig "spec" "template" "spec" "volumes" list $live }}
{{- $used := dig "secret" "secretName" $next . }}
{{- if and $next (has .name (list "tls" "signer")) (ne $used $next) }}
{{- $trusted := dict }}
{{- range list $used $next }}
{{- $_ := set $trusted . (lookup "v1" "Secret" $.Release.Namespace . | dig "data" "ca.crt" "" | b64dec | trim) }}
{{- end }}
{{- if ne (get $trusted $used) (get $trusted $next) }}
{{- fail (printf "store.tls.secret: the Secrets %s and %s must have the same ca.crt, or old and new pods may refuse each other. Put both CAs into both: see 'Change the Secret' in docs/operations/kubernetes.md. Nothing was changed" $used $next) }}
{{- end }}
{{- end }}
{{- end }}

{{- $replicas := int $store.replicas }}
{{- $present := dig "spec" "replicas" $replicas $live | int }}
{{- $isSame := eq (dig "metadata" "annotations" "checksum/pods" "" $live) (include "kvstore.storePods" . | sha256sum) }}
{{- $restarts := not (or $isSame (eq $present 0) (eq (toString $store.updateStrategy) "OnDelete")) }}
{{- $occasions := dict "rollback" (list $replicas) }}
{{- if or $restarts (lt $replicas $present) }}
{{- $_ := set $occasions "upgrade" (list $replicas $present (dig "status" "readyReplicas" 0 $live) (ternary 1 0 $restarts)) }}
{{- end }}

{{- range $occasion, $numbers := $occasions }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $occasion }}-check
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-{{ $occasion }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {{- include "kvstore.podMetadata" (list $ "check" $checks) | nindent 6 }}
    spec:
      {{- /* The script is given as text, because a hook runs before the ConfigMap is updated. */}}
      {{- $command := list "python" "-c" ($.Files.Get "files/check.py") $name (include "kvstore.nodes" $) $occasion }}
      {{- include "kvstore.checkPod" (list $ list (concat $command $numbers)) | nindent 6 }}
{{- end }}
{{- end }}
