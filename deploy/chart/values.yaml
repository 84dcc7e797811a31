# What can change later, and how nodes come and go: docs/kubernetes.md
image:
  repository: kvstore        # built with the Dockerfile, in a registry that your machines reach
  tag: ""                    # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []

bind: 0.0.0.0                # "::" in a cluster that speaks IPv6 only

store:
  enabled: true
  replicas: 3                # pods; those above `founders` join the running cluster
  founders: 3                # pods that found the cluster together; never changes
  replication: 3             # copies of each shard; odd, at most `founders`
  shards: 16                 # a power of two; never changes
  settings:                  # the other sections of cluster.yaml
    timeouts: {drain_s: 5}   # so long Services have to notice that a pod stops
  environment: []            # such as KVCTL_TOKEN out of a Secret, for pods that join where requests need a name
  antiAffinity: required     # two nodes never share a machine; preferred: if that can be helped; none
  tls:
    secret: ""               # with ca.crt, and NODE.crt and NODE.key for each pod
    allowPlain: false        # while a running cluster is switched over
  storage:
    size: 10Gi
    className: ""            # default: that of the cluster. Fast local disks suit best
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  pod: {}                    # merged into the pod's specification: nodeSelector, tolerations, affinity, ...

gateway:
  enabled: false
  replicas: 2
  config: {}                 # gateway.yaml: backends, routes, pages (docs/gateway.md); changes need no restart
  environment: []            # such as KVGATEWAY_PASSPORT_KEYS out of a Secret
  tls: {secret: ""}          # with tls.crt and tls.key: callers must speak TLS
  service: {type: ClusterIP, port: 80}
  resources:
    requests: {cpu: 250m, memory: 128Mi}
  pod: {}
