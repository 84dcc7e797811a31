{{- /* `helm test` writes, reads and deletes a key through the Service. A standby takes no writes. */}}
{{- if .Values.store.enabled }}
{{- $scheme := include "kvstore.requiresTls" . | empty | ternary "" "https://" }}
{{- $steps := list (printf "export KVCTL_ENDPOINTS=%s%s:7401" $scheme (include "kvstore.clients" .)) }}
{{- if (.Values.mirror).enabled }}
{{- $steps = append $steps "kvctl cluster status" }}
{{- else }}
{{- $steps = concat $steps (list "key=helm-test/`date +%s%N`" "kvctl put $key $key --ttl 5m" "test \"`kvctl get $key`\" = $key" "kvctl del $key") }}
{{- end }}
apiVersion: v1
kind: Pod
{{- $metadata := include "kvstore.podMetadata" (list . "check" (.Values.checks | default dict)) | fromYaml }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
metadata: {{- merge (dict "name" (printf "%s-test" (include "kvstore.name" .)) "annotations" $hook) $metadata | toYaml | nindent 2 }}
spec: {{- include "kvstore.checkPod" (list . list (list "sh" "-exc" (join "\n" $steps))) | nindent 2 }}
{{- end }}
