{{- /* Lets files/find_zone.py read the labels of machines. */}}
{{- if and .Values.store.enabled (include "kvstore.zoneLabel" .) }}
{{- $name := include "kvstore.name" . }}
{{- $role := printf "%s:%s:zones" .Release.Namespace $name }}
{{- $account := (.Values.store.pod).serviceAccountName }}
{{- if not $account }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
---
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ quote $role }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
rules: [{apiGroups: [""], resources: [nodes], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ quote $role }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role }}}
subjects: [{kind: ServiceAccount, name: {{ $account | default $name | quote }}, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
