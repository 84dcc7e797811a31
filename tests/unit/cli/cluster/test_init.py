"""kvctl init writes a configuration that a node can read."""

import stat
from pathlib import Path

import pytest
import yaml

from kvstore.base.config import Config, describe_settings, parse_config
from kvstore.cli.cluster.init import render
from kvstore.cli.global_settings import Settings, contexts_file
from kvstore.rules.access.tokens import id_and_hash
from kvstore.server.main import run as kvstored
from tests.support.kvctl import run_kvctl
from tests.unit.cli.conftest import Run


@pytest.mark.parametrize(("node_count", "replication"), [(1, 1), (3, 3), (5, 3), (7, 5)])
def test_what_it_writes_is_a_configuration(node_count: int, replication: int) -> None:
    text = render(name="demo", host="127.0.0.1", node_count=node_count, shards=16, replication=replication)
    config = parse_config(text)
    assert [node.id for node in config.nodes] == [f"n{number + 1}" for number in range(node_count)]
    assert (config.cluster, config.shards, config.replication) == ("demo", 16, replication)
    assert not config.warnings()


def test_every_setting_is_there_with_its_default_and_reason() -> None:
    text = render(name="demo", host="h", node_count=3, shards=16, replication=3)
    for path, _, description in describe_settings():
        assert f"# {path.partition('.')[2]}:" in text
        assert description in text


def test_tls_is_there_to_be_uncommented() -> None:
    text = render(name="demo", host="h", node_count=3, shards=16, replication=3)
    before, start, rest = text.partition("# tls:")
    tls = parse_config(before + (start + rest).replace("# ", "")).tls
    assert tls.client is not None
    assert tls.peer is not None
    assert all(f"#   {name}: " in rest for name in tls.__struct_fields__)


def test_a_comment_removed_is_the_default_set() -> None:
    text = render(name="demo", host="h", node_count=3, shards=16, replication=3)
    uncommented = "\n".join(line.replace("  # ", "  ", 1) if line.startswith("  # ") else line
                            for line in text.splitlines())  # fmt: skip
    plain, full = parse_config(text), parse_config(uncommented)
    assert plain == full
    assert plain.limits == Config.__struct_defaults__[-9] or plain.limits == full.limits


@pytest.mark.parametrize("name", ["null", "on", "007", "A.b-c_d"])
def test_names_that_yaml_would_take_for_something_else_are_quoted(name: str) -> None:
    text = render(name=name, host="127.0.0.1", node_count=3, shards=16, replication=3)
    assert parse_config(text).cluster == name


def test_the_file_is_written_once_and_replaced_only_by_force(run: Run, tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    assert run("init", str(file)).exit_code == 0
    file.write_text("mine")
    refused = run("init", str(file))
    assert refused.exit_code == 2
    assert "--force" in refused.stderr
    assert file.read_text() == "mine"
    assert run("init", str(file), "--force", "--nodes", "5").exit_code == 0
    assert len(parse_config(file.read_text()).nodes) == 5


def test_it_can_go_to_stdout(run: Run) -> None:
    config = parse_config(run("init", "-").stdout)
    assert (config.cluster, config.has_auto_shards) == ("demo", True)


@pytest.mark.parametrize(
    "wrong", [("--shards", "12"), ("--replication", "2"), ("--nodes", "1", "--replication", "3")]
)
def test_options_that_make_no_cluster_are_wrong_usage(
    run: Run, tmp_path: Path, wrong: tuple[str, ...]
) -> None:
    file = tmp_path / "c.yaml"
    refused = run("init", str(file), *wrong)
    assert refused.exit_code == 2
    assert "expected" in refused.stderr
    assert not file.exists()


def test_nodes_on_one_machine_get_further_ports_of_their_own() -> None:
    second = parse_config(run_kvctl("init", "--redis", "--etcd", "-").stdout).nodes[1]
    assert (second.resp, second.etcd) == ("127.0.0.1:6380", "127.0.0.1:2380")


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory. Its name needs quotes in a shell and in TOML."""
    (made := tmp_path / 'Ann\'s "café"').mkdir()
    monkeypatch.chdir(made)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(made / "config"))
    return made


def files_in(place: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in place.rglob("*") if each.is_file()}


def test_each_machine_gets_what_its_node_needs_and_no_other_secret(place: Path) -> None:
    done = run_kvctl("init", "--name", "eu.orders", "--hosts", "10.0.0.1, 10.0.0.2,fd00::3", "--redis")
    assert (done.exit_code, done.stderr) == (0, "")
    made = place / "eu.orders"
    token, ca_key = (made / "admin.token").read_text().strip(), (made / "certs/ca.key").read_text()
    assert token not in done.stdout
    assert stat.S_IMODE(made.stat().st_mode) == 0o700
    assert {stat.S_IMODE(each.stat().st_mode) for each in (*made.rglob("*.key"), *made.rglob("*token"))} == {
        0o600
    }
    for node in ("n1", "n2", "n3"):
        file = made / node / "cluster.yaml"
        assert kvstored(["--check", f"--config={file}", f"--node={node}", "--data=data"]) == 0
        assert [each.name for each in (made / node).rglob("*.key")] == [f"{node}.key"]
        assert f"Environment=NODE={node}\n" in (made / node / "kvstore.service").read_text()
    for folder in ("n1", "n2", "n3", "backup", "prometheus"):
        everything = b"".join(files_in(made / folder).values()).decode()
        assert (token in everything, ca_key in everything) == (False, False)
    config = parse_config(file.read_text())
    assert (config.admin_token_hash, config.insecure, config.replication) == (id_and_hash(token), False, 3)
    assert (config.nodes[2].resp, config.nodes[2].etcd) == ("[fd00::3]:6379", None)
    [job] = yaml.safe_load((made / "prometheus/job.yaml").read_text())["scrape_configs"]
    assert job["static_configs"] == [{"targets": [each.client for each in config.nodes]}]
    settings = Settings(context="eu.orders")
    assert (settings.token(), settings.endpoint_list()[2]) == (token, "https://[fd00::3]:7401")
    assert settings.tls(settings.endpoint_list()) is not None


@pytest.mark.parametrize("directory", [(), ("elsewhere",)], ids=["the directory", "the context"])
def test_a_second_run_replaces_nothing(place: Path, directory: tuple[str, ...]) -> None:
    assert run_kvctl("init", "--hosts", "a,b,c").exit_code == 0
    before = files_in(place)
    refused = run_kvctl("init", "--hosts", "d,e,f", *directory)
    assert (refused.exit_code, "already" in refused.stderr, files_in(place)) == (2, True, before)


def test_all_hosts_may_be_loopback(place: Path) -> None:
    assert run_kvctl("init", "--hosts", "127.0.0.1,127.0.0.2,::1").exit_code == 0


def test_other_contexts_stay(place: Path) -> None:
    contexts_file().parent.mkdir(parents=True)
    contexts_file().write_text('[old]\nendpoints = ["a:1"]  # no newline follows')
    assert "one copy" in run_kvctl("init", "--hosts", "b").stderr
    assert [Settings(context=each).endpoint_list() for each in ("old", "main")] == [
        ["a:1"],
        ["https://b:7401"],
    ]


@pytest.mark.parametrize(
    "wrong",
    [("",), ("a,,b",), ("a,A",), ("a:7401",), ("https://a",), ("a b",), ("0.0.0.0",), ("10.0.0.256",),
     ("a", "--nodes=3"), ("a", "--force"), ("a", "-"), ("a", "--name=../b"), ("a", "--replication=3"),
     ("127.0.0.1,10.0.0.2",), ("a,localhost",), ("::1,a",), ("a", "10.0.0.2"), ("a", ",10.0.0.2,10.0.0.3")],
)  # fmt: skip
def test_hosts_that_make_no_cluster_leave_nothing(place: Path, wrong: tuple[str, ...]) -> None:
    assert (run_kvctl("init", "--hosts", *wrong).exit_code, list(place.iterdir())) == (2, [])
