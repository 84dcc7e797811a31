{{- /* For the Prometheus Operator. The label `job` of the series is the name of the cluster, or of its gateway. */}}
{{- $name := include "kvstore.name" . }}
{{- range $section := list "serviceMonitor" "prometheusRule" }}
{{- if and (index $.Values $section).enabled (not $.Values.store.enabled) }}
{{- fail (printf "%s.enabled: needs store.enabled: there is no store to monitor" $section) }}
{{- end }}
{{- end }}
{{- if (.Values.serviceMonitor).enabled }}
{{- with .Values.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (include "kvstore.labels" $ | fromYaml) (.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: client
      interval: {{ .interval | default "15s" }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $name }}}
        # A pod keeps its name, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- if .tokenSecret }}
      authorization: {credentials: {name: {{ quote .tokenSecret }}, key: token}}
      {{- else if not $.Values.store.insecure }}
      authorization: {credentials: {name: {{ include "kvstore.credentials" $ }}, key: metrics}}
      {{- end }}
      {{- if include "kvstore.requiresTls" $ }}
      scheme: https
      tlsConfig:
        serverName: {{ include "kvstore.clients" $ }}
        ca: {secret: {name: {{ include "kvstore.tlsSecret" $ | quote }}, key: ca.crt}}
      {{- end }}
{{- if $.Values.gateway.enabled }}
---
# The gateway's own Service may be public, so it must not have the admin port.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metrics
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
    app.kubernetes.io/component: gateway-metrics
spec:
  clusterIP: None
  selector: {{- include "kvstore.selector" $ | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - {name: admin, port: 8081, targetPort: admin}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-gateway
  labels: {{- merge (include "kvstore.labels" $ | fromYaml) (.labels | default dict) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: gateway-metrics
  endpoints:
    - port: admin
      interval: {{ .interval | default "15s" }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $name }}-gateway}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- end }}
{{- if (.Values.prometheusRule).enabled }}
{{- /* Each series is narrowed to this release, or else two releases would both alert for each. */}}
{{- $alerts := .Files.Get "files/alerts.yaml" | replace `{job="kvstore"}` "" | fromYaml }}
{{- $narrowed := printf `${1}{job=%q,namespace=%q,${2}}` $name .Release.Namespace }}
{{- $ofGateway := printf `${1}{job="%s-gateway",namespace=%q,${2}}` $name .Release.Namespace }}
{{- range $alerts.groups }}
{{- range .rules }}
{{- $_ := set . "expr" (regexReplaceAll `\b(up|(?:kv|process)_\w+)\b(?:\{([^}]*)\})?` .expr $narrowed) }}
{{- $_ := set . "expr" (regexReplaceAll `\b(kvgateway_\w+)\b(?:\{([^}]*)\})?` .expr $ofGateway) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{- merge (include "kvstore.labels" . | fromYaml) (.Values.prometheusRule.labels | default dict) | toYaml | nindent 4 }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
