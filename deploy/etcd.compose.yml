# Opens the etcd port of the three nodes (docs/guides/etcd.md):
#   docker compose -f docker-compose.yml -f deploy/etcd.compose.yml up -d
x-cluster: &cluster ["./deploy/cluster.etcd.compose.yaml:/etc/kvstore/cluster.yaml:ro"]

services:
  n1:
    ports: ["127.0.0.1:${KVSTORE_N1_ETCD_PORT:-2379}:2379"]
    volumes: *cluster
  n2:
    ports: ["127.0.0.1:${KVSTORE_N2_ETCD_PORT:-2380}:2379"]
    volumes: *cluster
  n3:
    ports: ["127.0.0.1:${KVSTORE_N3_ETCD_PORT:-2381}:2379"]
    volumes: *cluster
