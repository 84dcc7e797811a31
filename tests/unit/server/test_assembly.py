"""With its port off, a node imports only the declaration of a protocol."""

import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.support.local_cluster import kvctl, served_cluster

OF_PROTOCOLS = ("kvstore.ports.etcd.", "kvstore.ports.redis.", "lupa", "h2", "hpack", "google.protobuf")
DECLARATIONS = {
    "kvstore.ports.etcd.protocol",
    "kvstore.ports.etcd.import_route",
    "kvstore.ports.etcd.undo_routes",
    "kvstore.ports.redis.undo_route",
    "kvstore.ports.etcd.probe_paths",
    "kvstore.ports.redis.protocol",
    "kvstore.ports.redis.browser_routes",
}


def test_node_and_service_name_no_port():
    """The import contracts do not see imports for type checking."""
    root = Path(kvstore.__file__).parent
    files = [*root.glob("node/**/*.py"), *root.glob("service/**/*.py")]
    assert files
    assert [path for path in files if "kvstore.ports" in path.read_text()] == []


@pytest.mark.slow
def test_the_server_imports_only_the_declarations():
    program = "import sys, kvstore.server.main, kvstore.server.process; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert {name for name in imported if name.startswith(OF_PROTOCOLS)} == DECLARATIONS


@pytest.mark.slow
def test_a_node_imports_no_more_while_it_runs(tmp_path):
    environment = {"PYTHONPROFILEIMPORTTIME": "1"}
    with served_cluster(tmp_path, nodes=1, shards=1, environment=environment) as cluster:
        assert kvctl(cluster, "put", "a", "1").returncode == 0
        assert cluster.stop("n1") == 0
        lines = cluster.log("n1").splitlines()
    imported = {line.split()[-1] for line in lines if line.startswith("import time")}
    assert {name for name in imported if name.startswith(OF_PROTOCOLS)} == DECLARATIONS
