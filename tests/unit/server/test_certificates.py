"""A node's certificates: found next to cluster.yaml, reloaded, and reported before they expire."""

import logging
import time
from pathlib import Path

import pytest

from kvstore.base.config import Config, parse_config
from kvstore.errors import Fatal
from kvstore.server.certificates import REFRESH_S, load
from kvstore.types import NodeId
from tests.support.certificates import Certificates
from tests.support.fake_runtime import FakeRuntime

N1, N2 = NodeId("n1"), NodeId("n2")
DAY_S = 86_400
TEXT = """
cluster: demo
replication: 1
nodes: [{id: n1, client: "127.0.0.1:7401", peer: "127.0.0.1:7501"}]
tls:
  client: {certificate: "certs/{node}.crt", key: "certs/{node}.key"}
  peer: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    return parse_config(TEXT, file=str(tmp_path / "cluster.yaml"))


@pytest.fixture
def made(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path / "certs")


def test_files_are_found_beside_the_configuration_by_the_nodes_id(config: Config, made: Certificates) -> None:
    made.node("n1")
    found = load(config, N1, lambda: 0.0)
    assert set(found.seconds_left()) == {"client", "peer"}
    with pytest.raises(Fatal, match=r"cluster.yaml: tls.client: .*certs/n2.crt: No such file"):
        load(config, N2, lambda: 0.0)


def test_another_nodes_certificate_stops_the_start(config: Config, made: Certificates) -> None:
    other = made.node("n2")
    for path in (other.certificate, other.key):
        Path(path).rename(path.replace("n2", "n1"))
    with pytest.raises(
        Fatal, match=r"tls.peer: .* expected the name kvstore://demo/n1, found kvstore://demo/n2"
    ):
        load(config, N1, lambda: 0.0)


@pytest.mark.slow
def test_changed_files_are_read_again_in_time_and_the_end_is_announced(
    config: Config, made: Certificates, caplog: pytest.LogCaptureFixture
) -> None:
    made.node("n1", days=20)
    now = load(config, N1, lambda: 0.0).seconds_left()["peer"] - 13 * DAY_S
    found, runtime = load(config, N1, lambda: now), FakeRuntime()
    with caplog.at_level(logging.WARNING):
        found.keep_fresh(runtime)
        runtime.run(2 * REFRESH_S)
    assert [record.getMessage() for record in caplog.records] == [found.warning()]
    assert found.warning().count("n1.crt expires in 13 days") == 1
    made.node("n1", days=60)
    runtime.run(REFRESH_S)
    assert found.warning() == ""


@pytest.mark.slow
def test_an_operator_has_the_files_read_at_once(config: Config, made: Certificates) -> None:
    made.node("n1", days=20)
    found, runtime = load(config, N1, time.time), FakeRuntime()
    made.node("n1", days=60)
    found.reload(runtime)
    runtime.run(REFRESH_S / 10)
    assert found.seconds_left()["peer"] > 59 * DAY_S
