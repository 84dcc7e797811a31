# The cluster of docker-compose.yml: three nodes that know each other by service name.
cluster: compose
replication: 3
shards: auto
virtual_nodes: 64
nodes:
  - {id: n1, client: "n1:7401", peer: "n1:7501", host: n1}
  - {id: n2, client: "n2:7401", peer: "n2:7501", host: n2}
  - {id: n3, client: "n3:7401", peer: "n3:7501", host: n3}
