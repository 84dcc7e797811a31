{{- if .Values.store.enabled }}
{{- $name := include "kvstore.name" . }}
# A DNS name for each pod, even an unready pod, because nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {{- include "kvstore.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kvstore.selector" . | nindent 4 }}
    app.kubernetes.io/component: store
  ports:
    - {name: client, port: 7401}
    - {name: peer, port: 7501}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  selector: {{- include "kvstore.selector" . | nindent 4 }}
    app.kubernetes.io/component: store
  ports:
    - {name: client, port: 7401, targetPort: client}
    {{- if .Values.store.etcd }}
    - {name: etcd, port: 2379, targetPort: etcd}
    {{- end }}
    {{- if .Values.store.redis }}
    - {name: redis, port: 6379, targetPort: redis}
    {{- end }}
---
# Only nodes may connect to the peer ports. The ports of all 16 possible cores are open, because surplus cores run on
# for a while after store.cores is lowered. They are listed singly, because some network plugins ignore endPort.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "kvstore.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "kvstore.selector" . | nindent 6 }}
      app.kubernetes.io/component: store
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: client}{{ range untilStep 17401 17417 1 }}, {port: {{ . }}}{{ end }}]
    {{- if .Values.store.etcd }}
    - ports: [{port: etcd}]
    {{- end }}
    {{- if .Values.store.redis }}
    - ports: [{port: redis}]
    {{- end }}
    - ports: [{port: peer}{{ range untilStep 17502 17517 1 }}, {port: {{ . }}}{{ end }}]
      from:
        - podSelector:
            matchLabels: {{- include "kvstore.selector" . | nindent 14 }}
              app.kubernetes.io/component: store
{{- end }}
