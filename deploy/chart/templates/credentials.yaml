{{- /*
A Job generates the credentials, because a template would give new ones at each rendering. Their Secret is no part of
the release, and so outlives it as the volumes do.
*/}}
{{- if and .Values.store.enabled (not .Values.store.insecure) }}
{{- $name := include "kvstore.credentials" . }}
{{- if .Values.store.tls.allowPlain }}
{{- fail "store.tls.allowPlain: needs store.insecure=true, until the switch to TLS and authentication is complete" }}
{{- end }}
{{- /* The Job refuses this too, where `lookup` finds nothing. */}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-nodes" (include "kvstore.name" .)) }}
{{- $tls := (index .data "cluster.yaml" | fromYaml).tls }}
{{- if or (not $tls) $tls.allow_plain }}
{{- fail "store.insecure: this release is open to every pod. To keep it so, set store.insecure=true. To close it, see 'Secure an open release' in docs/operations/kubernetes.md. Nothing was changed" }}
{{- end }}
{{- end }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-2" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "labels" (include "kvstore.labels" . | fromYaml) "annotations" $hook }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [""], resources: [secrets], verbs: [get], resourceNames: [{{ $name }}]}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}]
---
{{- $_ := set $hook "helm.sh/hook-weight" "-1" }}
{{- $_ := set $hook "helm.sh/hook-output-log-policy" "hook-failed" }}
apiVersion: batch/v1
kind: Job
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata: {{- include "kvstore.podMetadata" (list . "check" (.Values.checks | default dict)) | nindent 6 }}
    spec:
      {{- $certificates := include "kvstore.signs" . | empty | ternary "own" "generated" }}
      {{- $command := list "python" "-c" (.Files.Get "files/make_credentials.py") (include "kvstore.name" .) (include "kvstore.nodes" .) $certificates }}
      {{- include "kvstore.jobPod" (list . (dict "serviceAccountName" $name "automountServiceAccountToken" true) $command) | nindent 6 }}
          volumeMounts: [{name: scratch, mountPath: /var/tmp}]
      volumes: [{name: scratch, emptyDir: {medium: Memory}}]
{{- end }}
