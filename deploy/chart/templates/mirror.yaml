{{- if (.Values.mirror).enabled }}
{{- if not .Values.store.enabled }}
{{- fail "mirror.enabled: needs store.enabled: this release's store becomes the standby" }}
{{- end }}
{{- $tls := include "kvstore.requiresTls" . }}
{{- with .Values.mirror }}
{{- if not .source }}
{{- fail "mirror.source: expected addresses of the cluster to copy, like [paris-1:7401, paris-2:7401]" }}
{{- end }}
{{- range .source }}
{{- if and $.Values.mirror.sourceCaSecret (not (hasPrefix "https://" .)) }}
{{- fail (printf "mirror.source: expected https://HOST:PORT with mirror.sourceCaSecret, found %q" .) }}
{{- end }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "kvstore.name" $ }}-mirror
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  # A standby accepts one mirror at a time.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: mirror
  template:
    metadata: {{- include "kvstore.podMetadata" (list $ "mirror" .) | nindent 6 }}
    spec:
      {{- /* The mirror has nothing to save, and as the first process of a container it ignores SIGTERM. */}}
      {{- include "kvstore.pod" (list $ (dict "terminationGracePeriodSeconds" 1) .pod) | nindent 6 }}
      containers:
        - name: mirror
          {{- include "kvstore.container" $ | nindent 10 }}
          command:
            - kvctl
            - mirror
            - --to={{ include "kvstore.endpoints" (list $ $.Values.store.replicas) }}
            {{- if $tls }}
            - --to-ca=/etc/kvstore-ca/ca.crt
            {{- end }}
            {{- if .recopy }}
            - --recopy
            {{- end }}
          env:
            {{- $token := include "kvstore.adminToken" (list $ "KVCTL_TO_TOKEN") }}
            {{- include "kvstore.kvctlVariables" (list (join "," .source) (and .sourceCaSecret "/etc/source-ca/ca.crt") $token .environment) | nindent 12 }}
          resources: {{- toYaml (.resources | default dict) | nindent 12 }}
          volumeMounts:
            {{- if $tls }}
            - {name: store-ca, mountPath: /etc/kvstore-ca}
            {{- end }}
            {{- if .sourceCaSecret }}
            - {name: source-ca, mountPath: /etc/source-ca}
            {{- end }}
      volumes:
        {{- if $tls }}
        - {{ include "kvstore.caVolume" (list "store-ca" (include "kvstore.tlsSecret" $)) }}
        {{- end }}
        {{- with .sourceCaSecret }}
        - {{ include "kvstore.caVolume" (list "source-ca" .) }}
        {{- end }}
{{- end }}
{{- end }}
