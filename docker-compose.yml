# Three nodes on one machine. `docker compose up -d` (older installations: `docker-compose`), then http://127.0.0.1:7401/v1/cluster
# The data is in volumes: `down` keeps it, `down --volumes` deletes it. Never delete the volumes of only some nodes.
# Each container uses one core. For more, set KVSTORED_OPTIONS="--cores 2" (docs/operations/deploy.md#docker-compose).
x-node: &node
  image: ${KVSTORE_IMAGE:-kvstore:latest}
  restart: unless-stopped
  # A stopping node hands over its shards and finishes its requests (timeouts.stop_s).
  stop_grace_period: 30s
  # Without TLS and authentication: every container of this network, and every user of this machine, has full access.
  # `browser_hosts` keeps the pages of other sites out.
  environment:
    KVSTORE_INSECURE: "true"
    KVSTORE_BROWSER_HOSTS: localhost

services:
  n1:
    <<: *node
    # Only this service builds the shared image, because parallel builds of one tag collide.
    build: .
    hostname: n1
    command: --node n1 ${KVSTORED_OPTIONS:-}
    # Publish to other machines only after you have secured the cluster (docs/operations/security.md).
    ports: ["127.0.0.1:${KVSTORE_N1_PORT:-7401}:7401"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    hostname: n2
    command: --node n2 ${KVSTORED_OPTIONS:-}
    ports: ["127.0.0.1:${KVSTORE_N2_PORT:-7402}:7401"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    hostname: n3
    command: --node n3 ${KVSTORED_OPTIONS:-}
    ports: ["127.0.0.1:${KVSTORE_N3_PORT:-7403}:7401"]
    volumes: ["n3:/data"]

  # An API gateway in front of a sample service: `docker compose --profile gateway up -d`, then
  # `docker compose exec n1 kvctl --endpoints n1:7401 gateway token create`, and request http://127.0.0.1:8080/ with that token.
  gateway:
    image: ${KVSTORE_IMAGE:-kvstore:latest}
    profiles: ["gateway"]
    restart: unless-stopped
    # A stopping gateway reports "not ready" for 5 s, then gives running requests up to 30 s.
    stop_grace_period: 40s
    entrypoint: ["kvgateway", "--config", "/etc/kvstore/gateway.yaml"]
    command: []
    ports: ["127.0.0.1:${KVGATEWAY_PORT:-8080}:8080"]
    depends_on: ["n1", "n2", "n3"]
    healthcheck:
      test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:8081/readyz', timeout=3)"]
      interval: 10s
      timeout: 5s
      start_period: 30s
  hello:
    image: ${KVSTORE_IMAGE:-kvstore:latest}
    profiles: ["gateway"]
    restart: unless-stopped
    entrypoint: ["python", "-m", "http.server", "--directory", "/etc/kvstore", "9000"]
    command: []
    healthcheck:
      test: ["CMD", "python", "-c", "import socket; socket.create_connection(('127.0.0.1', 9000), 3)"]

  # Records every change, so that any moment can be restored: `docker compose --profile archive up -d`, then
  # `docker compose exec archive kvctl backup inspect /data/archive` (docs/operations/backup.md#undo-a-mistake).
  archive:
    image: ${KVSTORE_IMAGE:-kvstore:latest}
    profiles: ["archive"]
    restart: unless-stopped
    entrypoint: ["kvctl", "backup", "follow", "/data/archive", "--keep", "${KVSTORE_ARCHIVE_KEEP:-7}"]
    command: []
    # KVCTL_TOKEN is passed on from your shell, if it is set there.
    environment: ["KVCTL_ENDPOINTS=n1:7401,n2:7401,n3:7401", "KVCTL_TOKEN"]
    volumes: ["archive:/data"]
    depends_on: ["n1", "n2", "n3"]
    # Healthy once a moment can be restored, which takes a full backup.
    healthcheck:
      test: ["CMD", "kvctl", "backup", "inspect", "/data/archive"]
      interval: 30s
      timeout: 30s
      start_period: 10m

volumes:
  n1:
  n2:
  n3:
  archive:
