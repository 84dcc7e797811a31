# Opens the Redis port of the three nodes (docs/reference/redis.md):
#   docker compose -f docker-compose.yml -f deploy/redis.compose.yml up -d
x-cluster: &cluster ["./deploy/cluster.redis.compose.yaml:/etc/kvstore/cluster.yaml:ro"]
# Programs on the host ask Sentinel for the master `compose-outside`, and containers for `compose`.
x-environment: &environment
  KVSTORE_REDIS_OUTSIDE_ADDRESSES: >-
    n1=127.0.0.1:${KVSTORE_N1_REDIS_PORT:-6379}
    n2=127.0.0.1:${KVSTORE_N2_REDIS_PORT:-6380}
    n3=127.0.0.1:${KVSTORE_N3_REDIS_PORT:-6381}

services:
  n1:
    ports: ["127.0.0.1:${KVSTORE_N1_REDIS_PORT:-6379}:6379"]
    volumes: *cluster
    environment: *environment
  n2:
    ports: ["127.0.0.1:${KVSTORE_N2_REDIS_PORT:-6380}:6379"]
    volumes: *cluster
    environment: *environment
  n3:
    ports: ["127.0.0.1:${KVSTORE_N3_REDIS_PORT:-6381}:6379"]
    volumes: *cluster
    environment: *environment
