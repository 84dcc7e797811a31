"""A client at the wrong port says what it has found, and what to do."""

import pytest

from kvstore.client import AsyncClient, Client, NotApplied
from tests.support.either_client import client_of
from tests.support.gateway_process import gateway, to
from tests.support.local_cluster import served_cluster

pytestmark = pytest.mark.slow


def test_each_port_is_named(tmp_path):
    with (
        served_cluster(tmp_path, nodes=1, shards=1, etcd=True, redis=True) as cluster,
        gateway(tmp_path, to("http://127.0.0.1:1").replace("/*", "/shop")) as running,
    ):
        ports = {
            cluster.etcd["n1"]: "is an etcd port",
            cluster.redis["n1"]: "is a Redis port",
            cluster.peer["n1"]: "peer port",
            f"127.0.0.1:{running.port}": "is a gateway",
            f"127.0.0.1:{running.admin_port}": "is the admin port of a gateway",
        }
        for kind in (Client, AsyncClient):
            for address, found in ports.items():
                with client_of(kind, address, timeout=60) as kv:
                    for call in (
                        lambda: kv.put("a", "1"),
                        lambda: kv.get("a"),
                        lambda: kv.watch(key="a").begin(),
                    ):
                        with pytest.raises(NotApplied, match=f"^{address} .*{found}.*`client` address"):
                            call()
            with (
                client_of(kind, f"https://{cluster.client['n1']}", timeout=60, patient=False) as kv,
                pytest.raises(NotApplied, match="leave out https://"),
            ):
                kv.put("a", "1")
