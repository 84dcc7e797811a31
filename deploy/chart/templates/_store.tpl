{{- /* The fields of the StatefulSet whose change can restart its pods. */}}
{{- define "kvstore.storePods" -}}
{{- if eq (toString .Values.store.updateStrategy) "OnDelete" }}
updateStrategy: {type: OnDelete, rollingUpdate: null}
{{- else }}
updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
{{- end }}
template:
  {{- /* Without the entries whose change must restart no pod. */}}
  {{- $config := include (print .Template.BasePath "/store_config.yaml") . }}
  {{- $checksum := dict "checksum/config" (regexReplaceAll "(?m)^  (pods|stopped|restore): .*$" $config "" | sha256sum) }}
  metadata: {{- include "kvstore.podMetadata" (list . "store" (merge (dict "podAnnotations" $checksum) .Values.store)) | nindent 4 }}
  spec:
    {{- $pod := include "kvstore.pod" (list . (include "kvstore.storePod" . | fromYaml) .Values.store.pod) }}
    {{- $pod | nindent 4 }}
    {{- with .Values.store }}
    containers:
      - name: node
        {{- include "kvstore.container" $ | nindent 8 }}
        command: [sh, /etc/kvstore/start, $(POD), {{ include "kvstore.nodes" $ }}, {{ include "kvstore.clients" $ }}, {{ $.Values.bind | quote }}]
        env:
          - name: POD
            valueFrom: {fieldRef: {fieldPath: metadata.name}}
          - name: MACHINE
            valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          - name: CORES
            {{- /* `helm upgrade --reuse-values` leaves out the values that the release was not installed with. */}}
            value: {{ .cores | default 1 | quote }}
          {{- range $section, $values := .settings }}
          {{- range $key, $value := $values }}
          - name: KVSTORE_{{ upper $section }}_{{ upper $key }}
            {{- /* Helm reads numbers as floats, which toString writes like 4.194304e+06. */}}
            value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
          {{- end }}
          {{- end }}
          {{- with include "kvstore.zoneLabel" $ }}
          - {name: ZONE_LABEL, value: {{ quote . }}}
          {{- end }}
          {{- if .insecure }}
          - {name: KVSTORE_INSECURE, value: "true"}
          {{- end }}
          {{- if include "kvstore.signs" $ }}
          {{- $hosts := list (include "kvstore.name" $) (printf "%s.%s" (include "kvstore.name" $) $.Release.Namespace) "localhost" "127.0.0.1" }}
          {{- range list (include "kvstore.clients" $) (print "$(POD)." (include "kvstore.nodes" $)) }}
          {{- $hosts = concat $hosts (list . (print . ".cluster.local")) }}
          {{- end }}
          - {name: CERTIFICATE_HOSTS, value: {{ concat $hosts (.tls.hosts | default list) | join " " | quote }}}
          {{- end }}
          {{- $endpoints := include "kvstore.endpoints" (list $ .founders "$(POD)") }}
          {{- $ca := and (include "kvstore.requiresTls" $) "/etc/kvstore-tls/ca.crt" }}
          {{- $token := include "kvstore.token" (list $ "KVCTL_TOKEN" "admin") }}
          {{- include "kvstore.kvctlVariables" (list $endpoints $ca $token .environment) | nindent 10 }}
        {{- $wait := sub (fromYaml $pod).terminationGracePeriodSeconds 60 }}
        {{- if gt $wait 0 }}
        lifecycle:
          preStop:
            exec:
              command: [sh, -c, 'exec python /etc/kvstore/check.py {{ include "kvstore.name" $ }} {{ include "kvstore.nodes" $ }} stop "${POD##*-}" {{ $wait }}']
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
        resources: {{- toYaml .resources | nindent 10 }}
        volumeMounts:
          - {name: data, mountPath: /data}
          - {name: config, mountPath: /etc/kvstore}
          - {name: scratch, mountPath: /var/tmp}
          {{- if include "kvstore.tlsSecret" $ }}
          - {name: tls, mountPath: /etc/kvstore-tls}
          {{- end }}
          {{- if include "kvstore.signs" $ }}
          - {name: signer, mountPath: /etc/kvstore-signer}
          {{- end }}
    volumes:
      - {name: scratch, emptyDir: {}}
      - name: config
        configMap: {name: {{ include "kvstore.name" $ }}-nodes}
      {{- if .tls.secret }}
      - name: tls
        secret: {secretName: {{ .tls.secret }}, defaultMode: 0440}
      {{- else if include "kvstore.signs" $ }}
      - {name: tls, emptyDir: {medium: Memory}}
      - name: signer
        secret:
          secretName: {{ include "kvstore.credentials" $ }}
          defaultMode: 0440
          items: [{key: ca.crt, path: ca.crt}, {key: ca.key, path: ca.key}]
      {{- end }}
    {{- end }}
{{- end }}
