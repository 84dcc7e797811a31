"""Real nodes with the Redis port."""

import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from kvstore.base.config import split_address
from tests.support.local_cluster import LocalCluster, served_cluster


@contextmanager
def redis_cluster(
    directory: Path, nodes: int = 3, shards: int = 2, **settings: Any
) -> Iterator[LocalCluster]:
    """A cluster whose ports, `cluster.redis[name]`, all answer. `settings` are sections of cluster.yaml."""
    with served_cluster(directory, nodes=nodes, shards=shards, redis=True, settings=settings) as cluster:
        for address in cluster.redis.values():
            wait_until_answering(address)
        yield cluster


def url_of(cluster: LocalCluster, node: str = "n1", database: int = 0) -> str:
    return f"redis://{cluster.redis[node]}/{database}"


def wait_until_answering(address: str) -> None:
    """A port refuses commands until its cluster has reached the feature level."""
    while True:
        with suppress(OSError), socket.create_connection(split_address(address), timeout=60) as connection:
            connection.sendall(b"PING\r\n")
            if (reply := connection.recv(4096)) and not reply.startswith((b"-LOADING", b"-TRYAGAIN")):
                return
        time.sleep(0.02)
