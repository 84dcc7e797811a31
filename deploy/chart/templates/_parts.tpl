{{- define "kvstore.name" -}}
{{- $name := .Release.Name -}}
{{- if not (contains .Chart.Name $name) }}{{ $name = printf "%s-%s" $name .Chart.Name }}{{ end -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{- define "kvstore.clients" -}}
{{ include "kvstore.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "kvstore.nodes" -}}
{{ include "kvstore.name" . }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{- /*
The value of `shards` in cluster.yaml. An upgrade keeps the number of a release that has one, because a
cluster that was founded with a number would warn of `auto`.
*/}}
{{- define "kvstore.shards" -}}
{{- $shards := toString .Values.store.shards }}
{{- if and .Release.IsUpgrade (eq $shards "auto") }}
{{- $present := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-nodes" (include "kvstore.name" .)) }}
{{- if $present }}
{{- $shards = (index $present.data "cluster.yaml" | fromYaml).shards }}
{{- end }}
{{- end }}
{{- $shards }}
{{- end }}

{{- define "kvstore.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "kvstore.labels" -}}
{{ include "kvstore.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- /* The labels and annotations of a pod. Takes the root, the component, and its section of the values. */}}
{{- define "kvstore.podMetadata" -}}
{{- $component := index . 1 }}
{{- $labels := set (include "kvstore.selector" (first .) | fromYaml) "app.kubernetes.io/component" $component }}
{{- range $key, $value := (last .).podLabels }}
{{- if hasKey $labels $key }}
{{- fail (printf "podLabels: expected another label than %s, by which the chart finds its %s pods" $key $component) }}
{{- end }}
{{- $_ := set $labels $key $value }}
{{- end -}}
labels: {{- toYaml $labels | nindent 2 }}
{{- with (last .).podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* The label that names a machine's zone. Empty if zones are not used. */}}
{{- define "kvstore.zoneLabel" -}}
{{ if (.Values.store.zones).enabled }}{{ .Values.store.zones.label | default "topology.kubernetes.io/zone" }}{{ end }}
{{- end }}

{{- /* The settings of a pod. Takes the root, the chart's settings for this kind of pod, and the user's. */}}
{{- define "kvstore.pod" -}}
{{- $pod := merge (index . 1) (include "kvstore.anyPod" (first .) | fromYaml) }}
{{- $_ := include "kvstore.addTo" (list $pod (last . | default dict)) }}
{{- toYaml $pod }}
{{- end }}

{{- /* Merges the second map into the first: maps are merged, lists are joined, and null removes a key. */}}
{{- define "kvstore.addTo" -}}
{{- $own := first . }}
{{- range $key, $added := last . }}
{{- $present := get $own $key }}
{{- if kindIs "invalid" $added }}
{{- $_ := unset $own $key }}
{{- else if and (kindIs "map" $present) (kindIs "map" $added) }}
{{- $_ := include "kvstore.addTo" (list $present $added) }}
{{- else if and (kindIs "slice" $present) (kindIs "slice" $added) }}
{{- $_ := set $own $key (concat $present $added | uniq) }}
{{- else }}
{{- $_ := set $own $key $added }}
{{- end }}
{{- end }}
{{- end }}

{{- define "kvstore.anyPod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kvstore.storePod" -}}
# The last 60 s are for the node's own stop. Before them, preStop may wait until no shard needs the node.
terminationGracePeriodSeconds: 660
{{- with include "kvstore.zoneLabel" . }}
serviceAccountName: {{ include "kvstore.name" $ }}
automountServiceAccountToken: true
topologySpreadConstraints:
  - topologyKey: {{ quote . }}
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels: {{- include "kvstore.selector" $ | nindent 8 }}
        app.kubernetes.io/component: store
{{- end }}
{{- if ne .Values.store.antiAffinity "none" }}
affinity:
  podAntiAffinity:
    {{- $other := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (merge (dict "app.kubernetes.io/component" "store") (include "kvstore.selector" . | fromYaml))) }}
    {{- if eq .Values.store.antiAffinity "required" }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {{- toYaml $other | nindent 8 }}
    {{- else }}
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm: {{- toYaml $other | nindent 10 }}
    {{- end }}
{{- end }}
{{- end }}

{{- define "kvstore.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
