{{- if .Values.store.enabled }}
{{- $name := include "kvstore.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.store.replicas }}
  serviceName: {{ $name }}-nodes
  # Start all pods at once, because no pod is ready before all founders run. Updates still go pod by pod.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- include "kvstore.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
  template:
    metadata:
      labels: {{- include "kvstore.selector" . | nindent 8 }}
        app.kubernetes.io/component: store
      annotations:
        {{- /* Without the number of pods, so that scaling restarts none. */}}
        {{- $config := include (print .Template.BasePath "/store_config.yaml") . }}
        checksum/config: {{ regexReplaceAll "(?m)^  pods: .*$" $config "" | sha256sum }}
    spec:
      {{- include "kvstore.pod" (list . (include "kvstore.storePod" . | fromYaml) .Values.store.pod) | nindent 6 }}
      {{- with .Values.store }}
      containers:
        - name: node
          {{- include "kvstore.container" $ | nindent 10 }}
          command: [sh, /etc/kvstore/start, $(POD), {{ include "kvstore.nodes" $ }}, {{ include "kvstore.clients" $ }}, {{ $.Values.bind | quote }}]
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MACHINE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: CORES
              {{- /* `helm upgrade --reuse-values` leaves out the values that an older chart did not have. */}}
              value: {{ .cores | default 1 | quote }}
            {{- range $section, $values := .settings }}
            {{- range $key, $value := $values }}
            - name: KVSTORE_{{ upper $section }}_{{ upper $key }}
              {{- /* Helm reads numbers as floats, which toString writes like 4.194304e+06. */}}
              value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
            {{- end }}
            {{- end }}
            {{- with .environment }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7401}
            - {name: peer, containerPort: 7501}
            {{- if .etcd }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
            {{- if .redis }}
            - {name: redis, containerPort: 6379}
            {{- end }}
          # A start can be slow: a node replays its log before it opens its ports, and a new node waits for the cluster.
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 450
          # Tolerates more than timeouts.disk_dead_s, after which a node with a hanging disk exits by itself.
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          resources: {{- toYaml .resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/kvstore}
            {{- if .tls.secret }}
            - {name: tls, mountPath: /etc/kvstore-tls}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}-nodes}
        {{- if .tls.secret }}
        - name: tls
          secret: {secretName: {{ .tls.secret }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ .storage.size }}}}
      {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvstore.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
{{- end }}
