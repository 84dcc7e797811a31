# A three-node cluster on one machine. `kvctl init` writes this file with every setting explained.
cluster: demo              # name; part of the cluster's identity
replication: 3             # replicas per shard, odd; change it later with `kvctl cluster set`
shards: auto               # more as the cluster grows; or a power of two
virtual_nodes: 64          # points on the ring per unit of weight
nodes:                     # seed nodes; after the first boot the cluster keeps its own member list
  - {id: n1, client: "127.0.0.1:7401", peer: "127.0.0.1:7501", host: h1, zone: a, weight: 1}
  - {id: n2, client: "127.0.0.1:7402", peer: "127.0.0.1:7502", host: h2, zone: b}
  - {id: n3, client: "127.0.0.1:7403", peer: "127.0.0.1:7503", host: h3, zone: c}
