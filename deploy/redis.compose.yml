# Opens the Redis port of the three nodes (docs/reference/redis.md):
#   docker compose -f docker-compose.yml -f deploy/redis.compose.yml up -d
x-cluster: &cluster ["./deploy/cluster.redis.compose.yaml:/etc/kvstore/cluster.yaml:ro"]

services:
  n1:
    ports: ["127.0.0.1:${KVSTORE_N1_REDIS_PORT:-6379}:6379"]
    volumes: *cluster
  n2:
    ports: ["127.0.0.1:${KVSTORE_N2_REDIS_PORT:-6380}:6379"]
    volumes: *cluster
  n3:
    ports: ["127.0.0.1:${KVSTORE_N3_REDIS_PORT:-6381}:6379"]
    volumes: *cluster
