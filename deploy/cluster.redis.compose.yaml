# cluster.compose.yaml with the Redis port. redis.compose.yml mounts it.
cluster: compose
replication: 3
shards: auto
virtual_nodes: 64
nodes:
  - {id: n1, client: "n1:7401", peer: "n1:7501", resp: "n1:6379", host: n1}
  - {id: n2, client: "n2:7401", peer: "n2:7501", resp: "n2:6379", host: n2}
  - {id: n3, client: "n3:7401", peer: "n3:7501", resp: "n3:6379", host: n3}
