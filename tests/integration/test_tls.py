"""A running cluster is switched over to TLS node by node, and its callers notice nothing."""

import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvstore.client import Client
from tests.support.certificates import Certificates
from tests.support.counting import THREADS, Load
from tests.support.local_cluster import LocalCluster, served_cluster

pytestmark = pytest.mark.slow

FILES = {"certificate": "certs/{node}.crt", "key": "certs/{node}.key", "ca": "certs/ca.crt"}


def configure(cluster: LocalCluster, tls: dict[str, Any]) -> None:
    document = yaml.safe_load(cluster.config.read_text())
    cluster.config.write_text(yaml.safe_dump(document | {"tls": tls}))


def restart_one_by_one(cluster: LocalCluster) -> None:
    for name in cluster.names:
        assert cluster.stop(name) == 0
        cluster.start(name)
        cluster.wait_until(lambda name=name: is_ready(cluster, name), 60, f"{name} is not ready")


def is_ready(cluster: LocalCluster, name: str) -> bool:
    """Probe without TLS, as load balancers do."""
    with urllib.request.urlopen(cluster.url(name, "/readyz"), timeout=2) as answer:
        return bool(answer.status == 200)


def test_a_cluster_is_switched_over_without_a_failed_call(tmp_path: Path) -> None:
    with served_cluster(tmp_path, shards=4) as cluster:
        made = Certificates(tmp_path / "certs", "target")
        for name in cluster.names:
            made.node(name)
        addresses = list(cluster.client.values())
        plain = Load("plain", Client(*addresses, timeout=20))
        configure(cluster, {"client": FILES, "peer": FILES, "allow_plain": True})
        restart_one_by_one(cluster)

        safe = Load("safe", Client(*(f"https://{each}" for each in addresses), tls=made.ca, timeout=20))
        plain.end()
        configure(cluster, {"client": FILES, "peer": FILES})
        restart_one_by_one(cluster)
        safe.end()

        assert plain.failures == safe.failures == []
        assert len(plain.counted) == len(safe.counted) == THREADS
        with Client(*(f"https://{each}" for each in addresses), tls=made.ca, timeout=20) as client:
            for key, count in (plain.counted + safe.counted).items():
                item = client.get(key)
                assert item is not None
                assert (key, item.value) == (key, b"%d" % count)
            assert all(node["up"] for node in client.fetch("GET", "/v1/nodes")["nodes"])
        with pytest.raises(urllib.error.HTTPError, match="400"):
            cluster.get("n1", "/v1/cluster")
