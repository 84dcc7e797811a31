{{- if .Values.gateway.enabled }}
{{- $name := printf "%s-gateway" (include "kvstore.name" .) }}
{{- $ip := .Values.bind | contains ":" | ternary (printf "[%s]" .Values.bind) .Values.bind }}
{{- $own := dict }}
{{- $storeTls := and .Values.store.enabled (include "kvstore.requiresTls" .) }}
{{- if .Values.store.enabled }}
{{- $own = dict "store" (list (printf "%s:7401" (include "kvstore.clients" .))) }}
{{- end }}
{{- if not (or .Values.gateway.config.routes .Values.gateway.config.pages) }}
{{- fail "gateway.config: expected routes or pages: there is nothing to serve" }}
{{- end }}
{{- with .Values.gateway }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
data:
  gateway.yaml: |
    {{- toYaml (merge (deepCopy .config) $own) | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  replicas: {{ .replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: gateway
  template:
    metadata: {{- include "kvstore.podMetadata" (list $ "gateway" .) | nindent 6 }}
    spec:
      {{- /* The grace period is 5 s for balancers and 30 s for running requests. */}}
      {{- include "kvstore.pod" (list $ (dict "terminationGracePeriodSeconds" 40) .pod) | nindent 6 }}
      containers:
        - name: gateway
          {{- include "kvstore.container" $ | nindent 10 }}
          command: [kvgateway, --config, /etc/kvgateway/gateway.yaml]
          env:
            - {name: KVGATEWAY_LISTEN, value: "{{ $ip }}:8080"}
            - {name: KVGATEWAY_ADMIN, value: "{{ $ip }}:8081"}
            {{- if $storeTls }}
            - {name: KVGATEWAY_STORE_TLS_CA, value: /etc/kvstore-ca/ca.crt}
            {{- end }}
            {{- if .tls.secret }}
            - {name: KVGATEWAY_TLS_CERTIFICATE, value: /etc/kvgateway-tls/tls.crt}
            - {name: KVGATEWAY_TLS_KEY, value: /etc/kvgateway-tls/tls.key}
            {{- end }}
            {{- $token := and $storeTls (not .config.store_token) (include "kvstore.token" (list $ "KVGATEWAY_STORE_TOKEN" "gateway")) }}
            {{- with include "kvstore.kvctlVariables" (list "" "" $token .environment) | fromYamlArray }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: admin, containerPort: 8081}
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1
          resources: {{- toYaml .resources | nindent 12 }}
          volumeMounts:
            # Mount the directory, because Kubernetes never updates a single mounted file in a running pod.
            - {name: config, mountPath: /etc/kvgateway}
            {{- if $storeTls }}
            - {name: store-ca, mountPath: /etc/kvstore-ca}
            {{- end }}
            {{- if .tls.secret }}
            - {name: tls, mountPath: /etc/kvgateway-tls}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- if $storeTls }}
        - {{ include "kvstore.caVolume" (list "store-ca" (include "kvstore.tlsSecret" $)) }}
        {{- end }}
        {{- if .tls.secret }}
        - name: tls
          secret: {secretName: {{ .tls.secret }}, defaultMode: 0440}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  type: {{ .service.type }}
  selector: {{- include "kvstore.selector" $ | nindent 4 }}
    app.kubernetes.io/component: gateway
  ports:
    - {name: http, port: {{ .service.port }}, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvstore.selector" $ | nindent 6 }}
      app.kubernetes.io/component: gateway
{{- end }}
{{- end }}
