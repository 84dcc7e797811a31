"""A small, valid cluster file."""

TEXT = """
cluster: demo
replication: 3
shards: 16
virtual_nodes: 64
nodes:
  - {id: n1, client: "127.0.0.1:7401", peer: "127.0.0.1:7501", host: h1, zone: a, weight: 1}
  - {id: n2, client: "127.0.0.1:7402", peer: "127.0.0.1:7502", host: h2, zone: b}
  - {id: n3, client: "127.0.0.1:7403", peer: "127.0.0.1:7503"}
"""
