# docs/operations/kubernetes.md explains which values can change later, and how to add and remove nodes.
image:
  repository: kvstore        # built with the Dockerfile, in a registry that your machines reach
  tag: ""                    # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []

bind: 0.0.0.0                # "::" in a Kubernetes cluster with IPv6 only

store:
  enabled: true
  insecure: false            # true: no TLS and no authentication, so that every pod has full access
  replicas: 3                # pods; those above `founders` join the running cluster
  founders: 3                # pods that found the cluster together; never changes
  replication: 3             # copies of each shard at the founding; odd, at most `founders`
  shards: auto               # or a power of two. Later, `kvctl cluster set` changes shards and replication
  cores: 1                   # for each pod, up to 16; raise `resources` with it (docs/operations/resize.md)
  etcd: false                # open port 2379 for etcd's clients (docs/guides/etcd.md)
  redis: false               # open port 6379 for Redis' clients (docs/reference/redis.md)
  settings:                  # the other sections of cluster.yaml
    timeouts: {drain_s: 5}   # time for Services to notice that a pod is stopping
  environment: []            # further variables. An administrator's KVCTL_TOKEN here replaces the generated one
  antiAffinity: required     # one pod per machine: required, preferred or none
  zones:                     # spread the pods over zones, and tell each node its zone. Adds a ClusterRole to get Nodes
    enabled: false
    label: topology.kubernetes.io/zone
  updateStrategy: RollingUpdate  # or OnDelete: a pod changes only when you delete it
  stopped: []                # numbers of pods that start without their node, for commands that need it stopped
  tls:
    hosts: []                # further names and IP addresses in the generated certificates, as of a load balancer
    secret: ""               # your own certificates instead: a Secret with ca.crt, and NODE.crt and NODE.key for each pod
    allowPlain: false        # also accept plain connections, while switching a running cluster to TLS; needs `insecure`
  storage:
    size: 10Gi
    className: ""            # default: the default storage class. Fast local disks are best
  resources:                 # of a whole pod. These are for one core
    requests: {cpu: 500m, memory: 1Gi}
  podLabels: {}
  podAnnotations: {}
  pod: {}                    # merged into the pod's specification: nodeSelector, tolerations, affinity, ...

checks:                      # refuse an upgrade that would cost a shard its majority, or changes `founders`
  enabled: true
  resources:                 # of the Job that asks the nodes, and of those for credentials and users
    requests: {cpu: 50m, memory: 64Mi}
    limits: {cpu: 500m, memory: 128Mi}
  podLabels: {}
  podAnnotations: {}

serviceMonitor:              # has the Prometheus Operator scrape nodes and gateways
  enabled: false
  interval: 15s
  labels: {}                 # those by which your Prometheus selects it
  tokenSecret: ""            # a Secret whose key `token` has the grant `metrics`; default: a generated token

prometheusRule:              # the alerts of files/alerts.yaml, for the series of that ServiceMonitor
  enabled: false
  labels: {}

backup:                      # a CronJob that runs `kvctl backup create --keep` onto a volume of its own
  enabled: false
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  hoursMax: 12               # a job that takes longer fails
  keep: 7
  environment: []            # a KVCTL_TOKEN here replaces the generated one
  storage:
    size: 20Gi
    className: ""            # choose storage that does not fail together with the nodes' disks
    existingClaim: ""        # use this claim instead of a new one
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podLabels: {}
  podAnnotations: {}
  pod: {}

archive:                     # a pod that runs `kvctl backup follow`, so that any moment can be restored
  enabled: false
  fullEvery: 24h             # time between full backups
  keep: 7                    # full backups, each with the changes after it
  environment: []            # a KVCTL_TOKEN here replaces the generated one
  storage:
    size: 50Gi               # one full backup more than `keep`, and everything written since the oldest
    className: ""            # choose storage that does not fail together with the nodes' disks
    existingClaim: ""        # use this claim instead of a new one
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  podLabels: {}
  podAnnotations: {}
  pod: {}

restore:                     # after all volumes of the store are lost. A cluster is never restored twice
  from: ""                   # archive or backup. A new cluster then refuses clients until it is restored
  at: ""                     # a moment of the archive, like 2026-03-01T14:05:00Z; default: the newest
  directory: ""              # a backup or an earlier archive in the claim; default: the newest
  shiftDeadlines: false      # true also brings back the keys that have expired since, for the time they had left

mirror:                      # a pod that runs `kvctl mirror`, which makes this release's empty store a standby
  enabled: false
  source: []                 # several nodes of the cluster to copy, each as [https://]HOST:PORT
  sourceCaSecret: ""         # a Secret with that cluster's ca.crt
  recopy: false              # see --recopy
  environment: []            # such as KVCTL_TOKEN for the source, from a Secret
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  podLabels: {}
  podAnnotations: {}
  pod: {}

gateway:
  enabled: false
  replicas: 2
  config: {}                 # gateway.yaml: backends, routes, pages (docs/gateway/reference.md); changes need no restart
  environment: []            # such as KVGATEWAY_PASSPORT_KEYS from a Secret
  tls: {secret: ""}          # a Secret with tls.crt and tls.key; if set, callers must use TLS
  service: {type: ClusterIP, port: 80}
  resources:
    requests: {cpu: 250m, memory: 128Mi}
  podLabels: {}
  podAnnotations: {}
  pod: {}
