"""`kvstored --probe`, as health checks of containers run it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.server import main as command
from tests.support.live_cluster import Answer, LiveCluster


@pytest.fixture
def node() -> Iterator[LiveCluster]:
    with LiveCluster() as made:
        yield made


def probe(directory: Path, node: LiveCluster, announced: str = "", bind: str = "") -> int:
    """The probe's exit code, for a node that announces and listens on these hosts."""
    host, _, port = node.endpoints[0].partition(":")
    config = directory / "cluster.yaml"
    bound = f', bind: "{bind}"' if bind else ""
    config.write_text(
        "cluster: demo\nreplication: 1\nshards: 2\n"
        f'nodes: [{{id: n1, client: "{announced or host}:{port}", peer: "127.0.0.1:2"{bound}}}]\n'
    )
    return command.run(["--config", str(config), "--node", "n1", "--probe"])


def test_a_ready_node_is_healthy_whatever_proxy_the_environment_names(
    tmp_path: Path, node: LiveCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    assert probe(tmp_path, node) == 0


def test_the_node_is_asked_where_it_listens(tmp_path: Path, node: LiveCluster) -> None:
    assert probe(tmp_path, node, announced="kv-1.invalid", bind="127.0.0.1") == 0
    assert probe(tmp_path, node, announced="kv-1.invalid", bind="0.0.0.0") == 0


def test_a_node_that_is_not_ready_is_unhealthy_and_says_why(
    tmp_path: Path, node: LiveCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    node.before = lambda seen: Answer(503, raw=b"log_disk: slow")
    assert probe(tmp_path, node) == command.FAILURE
    assert "answers 503: log_disk: slow" in capsys.readouterr().err


def test_a_node_that_does_not_run_is_unhealthy(
    tmp_path: Path, node: LiveCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    node.stop("n1")
    assert probe(tmp_path, node) == command.FAILURE
    assert "does not answer" in capsys.readouterr().err
