{{- with .Values.store }}
{{- if .enabled }}
{{- if lt (int .replicas) (int .founders) }}
{{- fail (printf "store.replicas: expected at least the %d founders, found %d" (int .founders) (int .replicas)) }}
{{- end }}
{{- if gt (int .replication) (int .founders) }}
{{- fail (printf "store.replication: expected at most the %d founders, found %d" (int .founders) (int .replication)) }}
{{- end }}
{{- if and .tls.hosts (not (include "kvstore.signs" $)) }}
{{- fail "store.tls.hosts: only for generated certificates, so not with store.tls.secret or store.insecure" }}
{{- end }}
{{- range .stopped }}
{{- if ge (int .) (int $.Values.store.replicas) }}
{{- fail (printf "store.stopped: expected numbers of pods, below %d, found %d" (int $.Values.store.replicas) (int .)) }}
{{- end }}
{{- end }}
{{- with $.Values.restore }}
{{- if and .from (not (index $.Values .from).enabled) }}
{{- fail (printf "restore.from: needs %s.enabled, whose claim it reads" .from) }}
{{- end }}
{{- if and .at (eq (toString .from) "backup") }}
{{- fail "restore.at: needs restore.from=archive. Choose a backup with restore.directory" }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "kvstore.name" $ }}-nodes
  labels: {{- include "kvstore.labels" $ | nindent 4 }}
data:
  {{- range list "start" "find_cluster.py" "find_zone.py" "check.py" "stay_stopped.py" }}
  {{ . }}: {{ $.Files.Get (print "files/" .) | toYaml | indent 2 | trim }}
  {{- end }}
  pods: {{ int .replicas | quote }}
  stopped: {{ join " " .stopped | quote }}
  restore: {{ ($.Values.restore).from | default "" | quote }}
  cluster.yaml: |
    cluster: {{ include "kvstore.name" $ }}
    replication: {{ .replication }}
    shards: {{ include "kvstore.shards" $ }}
    nodes:
    {{- range $number := until (int .founders) }}
    {{- $pod := printf "%s-%d" (include "kvstore.name" $) $number }}
    {{- $address := printf "%s.%s" $pod (include "kvstore.nodes" $) }}
      - client: {{ $address }}:7401
        peer: {{ $address }}:7501
        {{- if $.Values.store.etcd }}
        etcd: {{ $address }}:2379
        {{- end }}
        {{- if $.Values.store.redis }}
        resp: {{ $address }}:6379
        {{- end }}
        bind: {{ $.Values.bind | quote }}
        {{- /* All founders must read the same here. Each announces its real machine later: see files/start. */}}
        host: {{ $pod }}
        id: {{ $pod }}
    {{- end }}
    {{- if include "kvstore.tlsSecret" $ }}
    tls:
      {{- range list "client" "peer" }}
      {{ . }}:
        certificate: "/etc/kvstore-tls/{node}.crt"
        key: "/etc/kvstore-tls/{node}.key"
        ca: /etc/kvstore-tls/ca.crt
      {{- end }}
      allow_plain: {{ .tls.allowPlain }}
    {{- end }}
{{- end }}
{{- end }}
