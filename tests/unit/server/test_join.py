"""`kvstored --join` as a process: it discovers the missing settings, and resumes after a restart."""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from chaos.targets.local import free_ports
from kvstore.base.config import ConfigError, parse_config
from kvstore.errors import Fatal
from kvstore.server import join
from kvstore.server import main as command
from kvstore.types import NodeId
from tests.support.certificates import Certificates
from tests.unit.server.node_process import WAIT_S, Process

N2 = NodeId("n2")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Process]:
    """A cluster of one node."""
    node = Process(tmp_path, "history: {revisions: 7}")
    with node.running() as process:
        node.wait_until_ready(process)
        yield node


@contextmanager
def joined(cluster: Process, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    arguments = ["--join", f"127.0.0.1:{cluster.client}", "--node", N2, "--data", "n2", *options]
    process = subprocess.Popen([sys.executable, "-m", "kvstore.node", *arguments], cwd=cluster.directory)
    try:
        yield process
    finally:
        process.kill()
        process.wait(WAIT_S)


def wait_for_member(cluster: Process) -> dict[str, object]:
    end = time.monotonic() + WAIT_S
    while time.monotonic() < end:
        rows = msgspec.json.decode(cluster.ask("GET", "/v1/nodes")[1])["nodes"]
        if len(rows) == 2 and rows[1]["state"] == "member" and rows[1]["up"]:
            return dict(rows[1])
        time.sleep(0.05)
    raise AssertionError("n2 is not a member")


@pytest.mark.slow
def test_the_next_node_is_told_of_the_ports_that_a_member_has(cluster: Process) -> None:
    resp, etcd = free_ports(2)
    with joined(cluster, "--resp", str(resp), "--etcd", str(etcd)):
        row = wait_for_member(cluster)
        assert (row["resp"], row["etcd"]) == (f"127.0.0.1:{resp}", f"127.0.0.1:{etcd}")
        words = msgspec.json.decode(cluster.ask("POST", "/v1/nodes", b'{"id": "n3"}')[1])["join"].split()
    offered = {int(words[words.index(option) + 1]) for option in ("--resp", "--etcd")}
    assert len(offered - {resp, etcd}) == 2, "on one machine, each node needs other ports"


@pytest.mark.slow
def test_a_node_joins_without_a_file_and_goes_on_when_started_again(cluster: Process) -> None:
    client, peer = free_ports(2)
    with joined(cluster, "--client", f"127.0.0.1:{client}", "--host", "h2") as process:
        row = wait_for_member(cluster)
        assert (row["client"], row["host"]) == (f"127.0.0.1:{client}", "h2")
        assert str(row["peer"]).startswith("127.0.0.1:")
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
    kept = join.saved_configuration(str(cluster.directory / "n2"), N2, {}, {})
    assert (kept.cluster, kept.history.revisions, kept.storage.engine) == ("demo", 7, "memory")
    with joined(cluster, "--peer", f"127.0.0.1:{peer}"):
        end = time.monotonic() + WAIT_S
        while wait_for_member(cluster)["peer"] != f"127.0.0.1:{peer}":
            assert time.monotonic() < end, "the new address is not known"
            time.sleep(0.05)


@pytest.mark.slow
def test_what_the_cluster_refuses_is_reported_and_ends_the_command(cluster: Process) -> None:
    place, data = f"127.0.0.1:{cluster.client}", str(cluster.directory / "other")
    with pytest.raises(Fatal, match=f"^{place}: the cluster has a node n1, with another data directory"):
        join.configuration(join.Contact(place), NodeId("n1"), data, {}, {})
    assert join.configuration(join.Contact(place), N2, data, {}, {}).node(N2), "the directory is still of use"


@pytest.mark.parametrize("routes", [{}, {"feature_level": 8}])
def test_a_node_does_not_enter_a_cluster_below_the_oldest_level(tmp_path, monkeypatch, routes):
    answers = {"/v1/info": {"cluster": "demo", "node": "n1"}, "/v1/routes": routes}
    monkeypatch.setattr(join, "_ask", lambda contact, method, path, body: (200, answers[path], "127.0.0.1"))
    with pytest.raises(Fatal, match="below feature level 9"):
        join.configuration(join.Contact("127.0.0.1:1"), N2, str(tmp_path / "n2"), {}, {})
    assert not (tmp_path / "n2").exists()


@pytest.mark.slow
def test_a_node_without_certificates_does_not_enter_where_nodes_speak_only_tls(tmp_path: Path) -> None:
    Certificates(tmp_path / "certs").node("n1")
    node = Process(tmp_path, "tls: {peer: {certificate: certs/n1.crt, key: certs/n1.key, ca: certs/ca.crt}}")
    with node.running() as process:
        node.wait_until_ready(process)
        place, data = join.Contact(f"127.0.0.1:{node.client}"), str(tmp_path / "n2")
        with pytest.raises(ConfigError, match="--tls: expected the directory"):
            join.configuration(place, N2, data, {}, {})
        assert join.configuration(place, N2, data, {}, {}, "/certs").tls.peer.ca == "/certs/ca.crt"


@pytest.fixture
def restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Restart n2 with more text in its configuration file, while a node of `cluster` answers."""

    def configuration(more="", certificates=None, cluster="demo"):
        nodes = [{"id": f"n{n}", "client": f"a:{n}", "peer": f"b:{n}"} for n in (1, 2)]
        (tmp_path / "cluster.yaml").write_text(f"cluster: demo\nreplication: 1\nnodes: {nodes}\n{more}")
        answer = {"cluster": cluster, "nodes": [{"id": "n1", "client": "c:1", "peer": "d:1"}]}
        monkeypatch.setattr(join, "has_entered", lambda *arguments: True)
        monkeypatch.setattr(join, "_ask", lambda *arguments: (200, answer, "127.0.0.1"))
        return join.configuration(join.Contact("c:1"), N2, str(tmp_path), {}, {}, certificates)

    return configuration


def test_tls_at_a_restart_turns_tls_on_and_says_that_plain_connections_are_still_taken(
    restart, caplog
) -> None:
    tls = restart(certificates="/new").tls
    assert tls.allow_plain
    assert (tls.client.key, tls.peer.ca) == ("/new/{node}.key", "/new/ca.crt")
    assert "accept plain connections too" in caplog.text


def test_tls_at_a_restart_replaces_an_earlier_directory_and_not_paths_written_by_hand(
    restart, caplog
) -> None:
    peer = "{certificate: '/old/{node}.crt', key: '/old/{node}.key', ca: /old/ca.crt}"
    tls = restart(f"tls: {{client: {{certificate: /pub.crt, key: /pub.key}}, peer: {peer}}}", "/new").tls
    assert (tls.client.key, tls.peer.key, tls.allow_plain) == ("/pub.key", "/new/{node}.key", False)
    assert "--tls is not used for the client port" in caplog.text


def test_join_at_a_restart_takes_no_addresses_from_another_cluster(restart, caplog) -> None:
    assert restart().node("n1").peer == "d:1"
    assert restart(cluster="other").node("n1").peer == "b:1"
    assert "--join has no effect: c:1 is in cluster 'other'" in caplog.text


def test_a_later_start_looks_for_the_others_where_they_are_now(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "\n".join(
        [
            "cluster: demo",
            "replication: 1",
            "nodes:",
            *(f'  - {{id: n{n}, client: "a:{n}", peer: "b:{n}"}}' for n in (1, 2)),
        ]
    )
    kept = parse_config(text)
    rows = [{"id": "n1", "client": "c:1", "peer": "d:1"}, {"id": "n2", "client": "old:1", "peer": "old:2"}]
    monkeypatch.setattr(join, "_ask", lambda *arguments: (200, {"nodes": rows}, "127.0.0.1"))
    found = join._with_present_addresses(kept, join.Contact("c:1"), N2)
    assert [(each.client, each.peer) for each in found.nodes] == [("c:1", "d:1"), ("a:2", "b:2")]
    monkeypatch.setattr(join, "_ask", lambda *arguments: (503, {"detail": "no"}, "127.0.0.1"))
    assert join._with_present_addresses(kept, join.Contact("c:1"), N2) == kept


def test_beside_a_node_of_the_cluster_it_takes_that_nodes_address() -> None:
    rows = [{"id": "n1", "client": "10.0.0.1:7401"}, {"id": "n2", "client": "[fd00::2]:7401"}]
    assert join._host_of("n1", {"nodes": rows}) == "10.0.0.1"
    assert join._host_of("n2", {"nodes": rows}) == "fd00::2"


def test_a_port_that_is_taken_is_passed_over() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        found = join._free_address("127.0.0.1", port)
    assert found.startswith("127.0.0.1:")
    assert int(found.rpartition(":")[2]) > port


def test_a_wrong_address_is_named_by_its_option() -> None:
    with pytest.raises(ConfigError, match='--client: expected "host:port"'):
        join._described({"id": "n4", "client": "here", "peer": "a:1"})


def test_what_goes_with_join_only_is_a_usage_error_without_it(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_:
        command.run(["--config", os.devnull, "--node", "n1", "--peer", "a:1"])
    assert exit_.value.code == command.USAGE
    assert "--peer goes with --join" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--join", "here"], '--join: expected "host:port"'),
        (["--join", "https://127.0.0.1:1"], "--join: expected --tls DIR"),
        (["--join", "HTTPS://127.0.0.1:1"], "--join: expected --tls DIR"),
        (["--join", "127.0.0.1:1", "--token", "a\nb"], "--token: expected a token"),
    ],
)
def test_what_can_never_work_is_not_waited_for(options, message, capsys, tmp_path) -> None:
    assert command.run([*options, "--node", "n4", "--data", str(tmp_path)]) == command.USAGE
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_a_node_joins_only_at_an_address_that_its_certificate_has(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.node("n1")
    certificates.node(N2)
    files = "{certificate: 'certs/{node}.crt', key: 'certs/{node}.key', ca: certs/ca.crt}"
    node = Process(tmp_path, f"tls: {{client: {files}, peer: {files}, allow_plain: true}}")
    directory, data = str(certificates.directory), tmp_path / "n2"
    contact = join.contact_of(f"127.0.0.1:{node.client}", directory, N2, None)
    client, peer = free_ports(2)
    given = {"client": f"127.0.0.2:{client}", "peer": f"127.0.0.1:{peer}"}
    settings = parse_config((file := tmp_path / "cluster.yaml").read_text(), file=str(file))
    with node.running() as process:
        node.wait_until_ready(process)
        for each in (None, settings):
            with pytest.raises(
                ConfigError, match=r"n2\.crt is for .*localhost.* --host 127\.0\.0\.2 --force"
            ):
                join.configuration(contact, N2, str(data), given, {}, directory, each)
        assert not data.exists()
        assert b'"n2"' not in node.ask("GET", "/v1/nodes")[1]

        certificates.node(N2, hosts=("127.0.0.2",))
        assert (
            join.configuration(contact, N2, str(data), given, {}, directory).node(N2).client
            == given["client"]
        )


def test_given_settings_replace_all_saved_ones_and_the_unused_are_logged(restart, tmp_path, caplog) -> None:
    restart("limits: {key_bytes_max: 9, txn_ops_max: 5}\ntls: {allow_plain: true}")
    saved = tmp_path / "cluster.yaml"
    saved.write_text(saved.read_text().replace("'b:2'", "'b:2', resp: 'a:3', etcd: 'a:4'"))
    text = "cluster: demo\nnodes: [{id: n1, client: 'a:1', peer: 'b:1'}]\nlimits: {txn_ops_max: 5}"
    settings = parse_config(text, is_founded=True)
    config = join.configuration(
        join.Contact("c:1"), N2, str(tmp_path), {"etcd": "a:4"}, {}, "/certs", settings
    )
    assert (config.limits, config.tls) == (settings.limits, settings.tls)
    assert (config.node(N2).client, config.node(N2).resp, config.node(N2).etcd) == ("a:2", None, "a:4")
    assert [each.args[1] for each in caplog.records] == ["limits.key_bytes_max", "tls.allow_plain", "resp"]
    with pytest.raises(ConfigError, match="expected 'demo', which this node has joined"):
        join.following(msgspec.structs.replace(settings, cluster="other"), config, N2, {})
