"""A node beyond loopback starts only with TLS and authentication, or with the opt-out."""

from pathlib import Path

import pytest

from kvstore.base.config import ConfigError, as_tree, parse_config
from kvstore.rules.access import tokens
from kvstore.server import join, machine
from kvstore.server import main as command
from kvstore.types import NodeId
from tests.support.certificates import Certificates
from tests.support.kvctl import run_kvctl
from tests.support.processes import until
from tests.support.users import token_of
from tests.unit.server.node_process import Process

HASH = tokens.id_and_hash(token_of("root"))
ADMIN = f"admin_token_hash: '{HASH}'"
FILES = "{certificate: certs/n1.crt, key: certs/n1.key, ca: certs/ca.crt}"
PEER_TLS, TLS = f"tls: {{peer: {FILES}}}", f"tls: {{client: {FILES}, peer: {FILES}}}"
LOCAL, EXPOSED = "client: '127.0.0.1:1', peer: '[::1]:2'", "client: '192.0.2.1:1', peer: '192.0.2.1:2'"
STARTED = 7


@pytest.fixture
def start(tmp_path, monkeypatch, capsys):
    """Returns what a start complains of, after checking that `--check` agrees. No port is opened."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(machine, "run", lambda *_: STARTED)
    Certificates(tmp_path / "certs").node("n1")

    def start(node: str, *settings: str) -> str:
        lines = ["cluster: demo", "replication: 1", "storage: {engine: memory}", *settings]
        Path("new.yaml").write_text("\n".join([*lines, f"nodes: [{{id: n1, {node}}}]"]))
        arguments = ["--config", "new.yaml", "--node", "n1"]
        capsys.readouterr()
        code, said = command.run(arguments), capsys.readouterr().err
        assert (code, command.run([*arguments, "--check"])) in ((STARTED, 0), (2, 2))
        if code == 2:
            assert capsys.readouterr().err == said
            assert "KVSTORE_INSECURE" in said
        return said if code == 2 else ""

    return start


@pytest.mark.parametrize(
    ("node", "settings"),
    [
        (LOCAL, []),
        ("client: 'localhost:1', peer: 'db1:2', bind: 127.0.0.2", []),
        (EXPOSED, ["insecure: true"]),
        (EXPOSED, [TLS, ADMIN]),
        (EXPOSED, [PEER_TLS, ADMIN, "client_tls_by_proxy: true"]),
        ("client: 'localhost:1', peer: 'db1:2'", [PEER_TLS, ADMIN]),
    ],
)
def test_these_settings_start(start, node, settings):
    assert start(node, *settings) == ""


@pytest.mark.parametrize(
    ("node", "settings", "named"),
    [
        (EXPOSED, [ADMIN], "tls.client and tls.peer"),
        (EXPOSED, [TLS], "admin_token_hash"),
        (EXPOSED, [PEER_TLS, ADMIN], "set tls.client;"),
        (EXPOSED, [ADMIN, "client_tls_by_proxy: true"], "(set tls.peer)"),
        (EXPOSED, [TLS.removesuffix("}") + ", allow_plain: true}", ADMIN], "without allow_plain"),
        (f"{LOCAL}, bind: 0.0.0.0", [], "(client, peer)"),
        (f"{LOCAL}, resp: 'db1:3'", [], "(resp)"),
        (f"{LOCAL}, etcd: '[::]:3'", [], "(etcd)"),
    ],
)
def test_these_are_refused_before_anything_is_written(start, node, settings, named):
    assert named in start(node, *settings)
    assert not Path("data").exists()


def test_the_check_of_a_file_alone_knows_of_tls_but_not_of_users(start):
    start(EXPOSED)
    assert command.run(["--config", "new.yaml", "--check"]) == 2
    start(EXPOSED, TLS)
    assert command.run(["--config", "new.yaml", "--check"]) == 0


def test_the_variables_are_enough_and_are_not_passed_on():
    variables = {"INSECURE": "true", "CLIENT_TLS_BY_PROXY": "true", "ADMIN_TOKEN_HASH": HASH}
    text = f"{{cluster: c, replication: 1, nodes: [{{id: n1, {EXPOSED}}}]}}"
    config = parse_config(text, environment={f"KVSTORE_{name}": each for name, each in variables.items()})
    assert (config.insecure, config.client_tls_by_proxy, config.admin_token_hash) == (True, True, HASH)
    assert as_tree(config) == as_tree(parse_config(text))
    with pytest.raises(ConfigError, match="admin_token_hash: expected") as refused:
        parse_config(text, environment={"KVSTORE_ADMIN_TOKEN_HASH": token_of("root")})
    assert token_of("root") not in str(refused.value)


@pytest.mark.slow
def test_a_member_is_judged_by_its_directory_and_a_joiner_by_the_cluster(start, tmp_path):
    node, n2 = Process(tmp_path), tmp_path / "n2"
    contact, given = join.Contact(f"127.0.0.1:{node.client}"), {"bind": "192.0.2.1"}
    with node.running() as process:
        node.wait_until_ready(process)
        until(lambda: (tmp_path / "data/n1/members").exists())
        assert "kvctl auth enable" in start(EXPOSED, TLS, ADMIN)
        with pytest.raises(ConfigError, match=r"TLS .* and authentication .* KVSTORE_INSECURE"):
            join.configuration(contact, NodeId("n2"), str(n2), given, {})
        assert not n2.exists()
        assert b"n2" not in node.ask("GET", "/v1/nodes")[1]

        until(lambda: run_kvctl("--endpoints", contact.address, "auth", "enable").exit_code == 0)
        until(lambda: b'"mode":"on"' in (tmp_path / "data/n1/members").read_bytes())
        assert start(EXPOSED, TLS) == ""


@pytest.mark.slow
def test_a_join_does_not_save_the_opt_out(tmp_path):
    node = Process(tmp_path, "insecure: true")
    with node.running() as process:
        node.wait_until_ready(process)
        contact, variables = join.Contact(f"127.0.0.1:{node.client}"), {"KVSTORE_INSECURE": "true"}
        config = join.configuration(
            contact, NodeId("n2"), str(tmp_path / "n2"), {"bind": "192.0.2.1"}, variables
        )
    assert config.insecure
    assert "insecure" not in (tmp_path / "n2/cluster.yaml").read_text()


@pytest.mark.slow
def test_a_start_takes_the_directory_of_an_earlier_release_from_its_group(tmp_path):
    node, data = Process(tmp_path), tmp_path / "data/n1"
    for _ in range(2):
        with node.running() as process:
            node.wait_until_ready(process)
        entries = [data, *data.iterdir()]
        assert not [each for each in entries if each.stat().st_mode & 0o077]
        for each in entries:
            each.chmod(each.stat().st_mode | 0o050)


@pytest.mark.slow
def test_a_start_follows_only_the_links_to_the_nodes_own_folders(tmp_path):
    node, data = Process(tmp_path), tmp_path / "data/n1"
    with node.running() as process:
        node.wait_until_ready(process)
    (data / "wal").rename(tmp_path / "wal")
    (tmp_path / "logs").mkdir()
    (tmp_path / "ca.crt").touch()
    modes = {"wal": 0o700, "logs": 0o755, "ca.crt": 0o755}
    for name in modes:
        (tmp_path / name).chmod(0o755)
        (data / name).symlink_to(tmp_path / name)
    with node.running() as process:
        node.wait_until_ready(process)
    assert {name: (tmp_path / name).stat().st_mode & 0o777 for name in modes} == modes
