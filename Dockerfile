# Runs a node, or the API gateway if the entrypoint is kvgateway.
# Build: docker build -t kvstore .   Run three nodes: docker compose up -d
FROM python:3.14-slim-bookworm AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY kvstore kvstore
RUN python -m venv /opt/kvstore \
 && /opt/kvstore/bin/pip install --no-cache-dir --disable-pip-version-check . \
 && /opt/kvstore/bin/pip uninstall --yes --quiet pip

FROM python:3.14-slim-bookworm
# A fixed uid, so that a volume written by one image is readable by the next.
RUN groupadd --gid 10001 kvstore \
 && useradd --uid 10001 --gid kvstore --no-create-home --home-dir /data --shell /usr/sbin/nologin kvstore \
 && install -d -o kvstore -g kvstore -m 0700 /data
COPY --from=build /opt/kvstore /opt/kvstore
# These files configure the cluster of docker-compose.yml. For any other cluster, mount your own over them.
COPY deploy/cluster.compose.yaml /etc/kvstore/cluster.yaml
COPY deploy/gateway.compose.yaml /etc/kvstore/gateway.yaml
ENV PATH=/opt/kvstore/bin:$PATH PYTHONUNBUFFERED=1
USER kvstore
VOLUME /data
EXPOSE 2379 6379 7401 7501 8080 8081
STOPSIGNAL SIGTERM
# Runs the node's own command line with --probe, because only that command line determines the node's address.
# The interval is long because each check costs the container engine and a new Python 0.1 s of CPU time.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 \
  CMD ["xargs", "-0", "-a", "/proc/1/cmdline", "sh", "-c", "exec \"$0\" \"$@\" --probe"]
ENTRYPOINT ["kvstored", "--config", "/etc/kvstore/cluster.yaml", "--data", "/data"]
CMD ["--node", "n1"]
