"""A cluster that is founded with an administrator is never open, and nodes beyond loopback stay closed."""

import json
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.node.meta import map_updater
from kvstore.rules.access import tokens
from kvstore.rules.access.directory import Directory
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.secured import ANN, EVE, JSON, ROOT, put, secured
from tests.sim.world.cluster import DATA

NODES = (N1, N2, N3)


def with_settings(script: Script, **settings: object) -> Script:
    script.cluster.config = replace(script.cluster.config, **settings)
    return script


def founded(**settings: object) -> Script:
    script = with_settings(Script(), admin_token_hash=tokens.id_and_hash(ROOT), **settings)
    script.cluster.headers = bearer(ROOT)
    script.start()
    script.run(2.0)
    return script


def status(script: Script, node: str, token: str = "none") -> int:
    return script.ask(node, "GET", "/v1/info", b"", bearer(token)).status


def set_mode(script: Script, node: str, mode: str) -> tuple[int, dict]:
    answer = script.ask(node, "PUT", "/v1/auth", json.dumps({"mode": mode}).encode(), JSON)
    return answer.status, json.loads(answer.body)


def restart(script: Script, *nodes: str) -> None:
    script.kill(*nodes)
    script.restart(*nodes)
    script.run(4.0)


@pytest.mark.parametrize("insecure", [False, True])
def test_no_stranger_is_served_at_any_moment_of_the_founding(insecure: bool) -> None:
    script = with_settings(Script(), admin_token_hash=tokens.id_and_hash(ROOT), insecure=insecure)
    script.restart(*NODES)
    asked = []
    while sum(each.is_done and each.status == 401 for each in asked) < 30:
        assert script.world.now < 30
        asked += [script.send(node, "PUT", "/v1/kv/a", b"1") for node in NODES]
        script.run(0.02)
    script.run(6.0)
    assert {each.status for each in asked} == {401, 503}
    assert [status(script, node, ROOT) for node in NODES] == [200] * 3
    assert script.ask(N1, "GET", "/v1/kv/a", b"", bearer(ROOT)).status == 404


def test_seeds_with_different_first_administrators_found_nothing() -> None:
    script = Script()
    script.restart(N1)
    with_settings(script, admin_token_hash=tokens.id_and_hash(ROOT)).restart(N2, N3)
    script.run(5.0)
    assert not any(script.process(node).node.boot.is_member for node in NODES)
    assert "admin_token_hash is not set there" in script.process(N2).node.boot.waiting_for()[0]


def test_the_hash_counts_only_at_the_founding() -> None:
    script = founded()
    put(script, N1, "/v1/users/ann", {"roles": ["admin"], "tokens": hashes(ANN)})
    script.cluster.headers = bearer(ANN)
    assert script.ask(N1, "DELETE", "/v1/users/root").status == 200
    script.run(1.0)
    script.kill(N3)
    script.cluster.machines[N3].files.remove(f"{DATA}/{map_updater.FILE}")
    script.restart(N3)
    assert status(script, N3, ROOT) in (401, 503)
    restart(with_settings(script, admin_token_hash=tokens.id_and_hash(EVE)), *NODES)
    assert {(status(script, node, ROOT), status(script, node, EVE)) for node in NODES} == {(401, 401)}
    assert not script.process(N1).node.replication.peer_settings.describe()


def test_a_node_that_joins_never_serves_a_stranger() -> None:
    script = founded(insecure=False)
    assert script.join("n4") == 201
    assert status(script, "n4") == 401
    assert not script.cluster.machines["n4"].config.admin_token_hash


def test_authentication_stays_on_while_any_node_lacks_the_opt_out() -> None:
    script = secured()
    restart(with_settings(script, insecure=False), N3)
    for node in (N1, N3):
        code, answer = set_mode(script, node, "off")
        assert (code, answer["nodes"]) == (409, [N3])
    restart(with_settings(script, insecure=True), N3)
    assert set_mode(script, N1, "off")[0] == 200


def test_observe_does_not_open_a_closed_store() -> None:
    script = secured()
    assert set_mode(script, N1, "observe")[0] == 409
    assert status(script, N1) == 401
    assert [set_mode(script, N1, mode)[0] for mode in ("off", "observe", "observe", "on")] == [200] * 4


def test_a_node_without_the_opt_out_refuses_strangers_in_an_open_cluster_and_warns() -> None:
    script = secured()
    set_mode(script, N1, "off")
    restart(with_settings(script, insecure=False), N3)
    assert (status(script, N1), status(script, N3), status(script, N3, ANN)) == (200, 401, 200)
    assert "authentication is not on" in script.ask(N3, "GET", "/readyz?verbose=1").body.decode()


def test_tokens_are_listed_with_their_times_and_the_oldest_first() -> None:
    script = founded()
    later = [tokens.make("root", bytes([tag]), b"s" * 20) for tag in (9, 0, 5)]
    for token in later:
        script.run(1.0)
        put(script, N2, "/v1/users/root", {"roles": ["admin"], "tokens": hashes(token)})
    put(script, N2, "/v1/users/root", {"roles": ["admin"], "tokens": hashes(later[0])})
    assert script.ask(N1, "DELETE", "/v1/users/root?token=root.05").status == 200
    root = json.loads(script.ask(N1, "GET", "/v1/users/root").body)
    assert root["tokens"] == list(root["created_ms"]) == ["root.01", "root.09", "root.00"]
    assert "root.05" not in script.process(N1).node.access.directory.dates()


def test_a_token_from_before_level_9_gets_no_time_when_it_is_put_again() -> None:
    script = Script()
    script.start()
    script.cluster.headers = bearer(ROOT)
    with patch.object(Directory, "with_dates", lambda directory, created_ms: directory):
        put(script, N1, "/v1/auth", {"mode": "on", "admin": {"name": "root", "tokens": hashes(ROOT)}})
    for token in tokens.make("root", b"\x07", b"s" * 20), ROOT:
        put(script, N1, "/v1/users/root", {"roles": ["admin"], "tokens": hashes(token)})
    root = json.loads(script.ask(N1, "GET", "/v1/users/root").body)
    assert (root["tokens"], list(root["created_ms"])) == (["root.01", "root.07"], ["root.07"])
