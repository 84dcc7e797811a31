"""Clients and kvctl take a token from a file, and do not send it unencrypted while a CA is set."""

import pytest

from kvstore.client import AsyncClient, Client
from kvstore.errors import InvalidArgument, Unauthenticated
from tests.support.kvctl import run_kvctl
from tests.support.live_cluster import LiveCluster

OLD, NEW = (f"kv_ann.{tag}_{'s' * 40}" for tag in "12")


@pytest.fixture
def cluster(monkeypatch):
    with LiveCluster() as cluster:
        monkeypatch.setenv("KVCTL_ENDPOINTS", cluster.endpoints[0])
        yield cluster


@pytest.fixture
def file(tmp_path):
    (tmp_path / "token").write_text(f"{OLD}\n")
    return tmp_path / "token"


def replace(file, text):
    file.with_suffix(".new").write_text(text)
    file.with_suffix(".new").replace(file)


def last_token(cluster):
    return cluster.requests("GET", "/v1/info")[-1].headers["authorization"].removeprefix("Bearer ")


def test_a_replaced_file_counts_at_once_and_an_unusable_one_does_not(cluster, file, caplog):
    with Client(*cluster.endpoints, token_file=file) as kv:

        def sent():
            kv.fetch("GET", "/v1/info")
            return last_token(cluster)

        assert sent() == OLD
        replace(file, "")
        assert (sent(), sent(), caplog.text.count("the old token stays")) == (OLD, OLD, 1)
        file.unlink()
        assert sent() == OLD
        replace(file, NEW)
        assert sent() == NEW


async def test_so_it_is_for_asyncio_and_by_the_variable(cluster, file, monkeypatch):
    monkeypatch.setenv("KVCTL_TOKEN_FILE", str(file))
    async with AsyncClient.from_env() as kv:
        for token in (OLD, NEW):
            replace(file, token)
            await kv.fetch("GET", "/v1/info")
            assert last_token(cluster) == token


def test_kvctl_finds_the_file_by_the_variable_or_the_context(cluster, file, tmp_path, monkeypatch):
    (tmp_path / "kvctl").mkdir()
    (tmp_path / "kvctl/contexts.toml").write_text(f'[own]\ntoken_file = "{file}"')
    (tmp_path / "exported").write_text(NEW)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("KVCTL_TOKEN_FILE", str(tmp_path / "exported"))
    for options, token in (([], NEW), (["--context", "own"], OLD)):
        assert run_kvctl(*options, "user", "ls").exit_code == 0
        assert cluster.requests("GET", "/v1/users")[-1].headers["authorization"] == f"Bearer {token}"
    monkeypatch.setenv("KVCTL_TOKEN", OLD)
    assert "not both" in run_kvctl("user", "ls").stderr


def test_a_watch_outlives_a_rotation_but_not_its_last_token(cluster, file):
    def kvctl(*arguments):
        done = run_kvctl(*arguments)
        assert done.exit_code == 0, done.stderr
        return done.stdout.strip()

    kvctl("role", "set", "all", "read", "write")
    old, new = kvctl("user", "add", "ann", "--role", "all"), kvctl("user", "token", "ann")
    file.write_text(old)
    with (
        Client(*cluster.endpoints, token=kvctl("auth", "enable")) as admin,
        Client(*cluster.endpoints, token_file=file) as kv,
        kv.watch(key="a") as watch,
    ):
        replace(file, new)
        admin.fetch("DELETE", f"/v1/users/ann?token={old.split('_')[1]}")
        admin.put("a", "1")
        assert next(watch).key == b"a"
        admin.fetch("DELETE", "/v1/users/ann")
        with pytest.raises(Unauthenticated):
            next(watch)


def test_a_wrong_file_is_refused_without_showing_a_token(file):
    with pytest.raises(InvalidArgument, match="not both"):
        Client("127.0.0.1:1", token=OLD, token_file=file)
    file.write_text(f"{OLD}\n{NEW}")
    for wrong, problem in ((file, "expected one token"), (OLD, "No such file")):
        with pytest.raises(InvalidArgument, match=problem) as refused:
            Client("127.0.0.1:1", token_file=wrong)
        assert OLD not in str(refused.value)


@pytest.mark.parametrize("variable", ["KVCTL_TOKEN", "KVCTL_TOKEN_FILE"])
def test_a_token_is_not_sent_to_plain_endpoints_while_a_ca_is_set(cluster, file, monkeypatch, variable):
    monkeypatch.setenv("KVCTL_CA", "ca.crt")
    assert run_kvctl("put", "a", "1").exit_code == 0
    monkeypatch.setenv(variable, OLD if variable == "KVCTL_TOKEN" else str(file))
    refused = run_kvctl("user", "ls")
    assert (refused.exit_code, "KVCTL_CA is set" in refused.stderr) == (2, True)
    with pytest.raises(InvalidArgument, match="KVCTL_CA is set"):
        Client.from_env()
    assert not cluster.requests("GET", "/v1/users")
