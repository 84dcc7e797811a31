"""Users and grants change while nodes stop and are cut off.

A change of users and roles takes effect on every connected node within a second, and responses are
authorized against the newest copy.
"""

import json
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from kvstore.base.config.settings import PeerTlsFiles, Tls
from kvstore.node.meta.own_record import OwnRecord
from kvstore.rules.access import tokens
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.secured import ANN, EVE, JSON, ROOT, put, secured

IN_FORCE_S = 1.0


def statuses(script: Script, token: str) -> list[int]:
    return [script.ask(node, "GET", "/v1/kv/a", b"", bearer(token)).status for node in (N1, N2, N3)]


def test_a_new_token_is_good_at_once_and_a_removed_grant_ends_within_a_second_on_every_node() -> None:
    script = secured()
    assert statuses(script, ANN) == [404, 404, 404]
    put(script, N2, "/v1/roles/reader", {"grants": ["read b"]})
    script.run(IN_FORCE_S)
    assert statuses(script, ANN) == [403, 403, 403]
    put(script, N3, "/v1/roles/reader", {"grants": ["read a"]})
    script.run(IN_FORCE_S)
    assert statuses(script, ANN) == [404, 404, 404]


@pytest.mark.slow
def test_a_node_that_starts_cut_off_still_knows_users_and_grants() -> None:
    script = secured()
    script.run(2.0)
    script.kill(N1, N2, N3)
    script.restart(N1)
    script.run(1.0)
    assert script.ask(N1, "GET", "/v1/info", b"", bearer(ANN)).status == 200
    assert script.ask(N1, "GET", "/v1/info", b"", bearer("none")).status == 401
    assert script.ask(N1, "GET", "/v1/kv/b", b"", bearer(ANN)).status == 403
    assert script.ask(N1, "GET", "/v1/info", b"", bearer(EVE)).status == 503


def test_a_node_with_an_old_copy_refuses_no_new_token() -> None:
    script = secured()
    script.run(2.0)
    script.kill(N3)
    put(script, N1, "/v1/users/eve", {"roles": [], "tokens": hashes(EVE)})
    script.restart(N3)
    status = 503
    while status == 503:
        status = script.ask(N3, "GET", "/v1/info", b"", bearer(EVE)).status
        script.run(0.01)
    assert status == 200


@pytest.mark.slow
def test_a_node_that_was_away_hears_of_what_changed() -> None:
    script = secured()
    script.kill(N3)
    put(script, N1, "/v1/roles/reader", {"grants": []})
    script.restart(N3)
    script.run(3.0)
    assert statuses(script, ANN) == [403, 403, 403]


@pytest.mark.slow
def test_a_join_token_lets_one_node_join_and_ends_with_its_start() -> None:
    script = secured()
    replaced, token = (tokens.make(tokens.JOIN, b"\x01", letter * 20) for letter in (b"a", b"b"))

    def add(shown: str, **fields: object) -> int:
        return script.ask(N2, "POST", "/v1/nodes", json.dumps(fields).encode(), JSON | bearer(shown)).status

    for each in (replaced, token):
        assert add(ROOT, id="n4", token_sha256=tokens.hash_of(each)) == 201
    script.run(IN_FORCE_S)
    assert statuses(script, replaced) == [401] * 3
    assert statuses(script, token) == [403] * 3
    assert add(token, id="n5", directory="ab" * 16) == 403
    assert add(token, id="n4", token_sha256=tokens.hash_of(EVE)) == 403

    answers: list[int] = []
    script.cluster.headers = bearer(token)
    script.cluster.join("n4", N3, answers.append)
    script.run(5.0)
    assert answers == [201]
    assert statuses(script, token) == [401] * 3


@pytest.mark.slow
def test_a_new_cluster_without_users_asks_for_no_token_and_reports_its_checks_once_ready() -> None:
    script = Script()
    script.restart(N1, N2, N3)
    waiting = {N1, N2, N3}
    while waiting:
        assert script.world.now < 30
        script.run(0.002)
        for name in sorted(waiting):
            answer = script.ask(name, "GET", "/readyz?verbose=1")
            assert answer.status in (200, 503)
            assert json.loads(answer.body)["checks" if answer.status == 200 else "failed"]
            if answer.status == 200:
                waiting.remove(name)


def test_a_waiting_read_is_not_refused_as_unauthenticated_before_the_users_are_loaded() -> None:
    """Seed 669: the node became a member while a request waited, and authentication was never on."""
    script = Script()
    script.start()
    script.run(2.0)
    poll = script.send(N1, "GET", "/v1/kv/a?wait=1s", headers={"If-None-Match": '"0"'})
    script.run(0.9)
    access = script.process(N1).node.access
    access._as_of, access.is_open = -1, False
    script.run_until(lambda: poll.is_done, 1.0, "the wait ends")
    assert poll.status == 503


@pytest.mark.parametrize("via", [N1, N3])
def test_authentication_can_be_retried_until_the_last_node_has_recorded_its_switch_to_tls(via):
    script = Script()
    script.start()
    script.run(3.0)

    def restart(name):
        script.kill(name)
        script.restart(name)
        script.run(3.0)
        del script.process(name).node.access.check_peers  # the simulator's stand-in

    script.cluster.config = replace(script.cluster.config, tls=Tls(peer=PeerTlsFiles("c", "k", "ca")))
    restart(N1)
    restart(N2)
    with patch.object(OwnRecord, "announce"):
        restart(N3)
    assert script.process(N3).node.health.is_ready_itself()

    body = json.dumps({"mode": "on", "admin": {"name": "root", "tokens": hashes(ROOT)}}).encode()
    assert script.ask(via, "PUT", "/v1/auth", body, JSON).status == 503
    script.process(N3).node.member._own_record.announce()
    script.run(1.0)
    assert script.ask(via, "PUT", "/v1/auth", body, JSON).status == 200


def test_an_open_peer_port_is_named_within_the_timeout_although_a_node_has_just_gone_silent():
    script = Script()
    script.start()
    script.run(3.0)
    del script.process(N1).node.access.check_peers  # the simulator's stand-in
    script.cut(N2, N1)
    begun_at = script.world.now
    answer = script.ask(N1, "PUT", "/v1/auth", b'{"mode": "on"}', JSON | {"KV-Timeout": "200ms"})
    assert (answer.status, json.loads(answer.body)["nodes"]) == (409, [N1, N2, N3])
    assert script.world.now - begun_at < 0.2


def test_a_user_is_removed_at_a_node_that_learns_of_its_creation_and_removal_at_once() -> None:
    script = secured()
    script.run(IN_FORCE_S)
    cluster_map, rows, revisions = script.process(N2).node.cluster_map, [], []

    def hold_back(page, revision) -> None:
        rows.extend(page)
        revisions.append(revision)
        cluster_map.revision = revision

    with patch.object(cluster_map, "take", hold_back):
        put(script, N1, "/v1/users/eve", {"roles": ["reader"], "tokens": hashes(EVE)})
        assert statuses(script, EVE) == [404] * 3
        assert script.ask(N1, "DELETE", "/v1/users/eve").status == 200
        script.run(IN_FORCE_S)
    cluster_map.take(rows, revisions[-1])
    assert statuses(script, EVE) == [401] * 3


def test_the_waiting_requests_of_a_removed_user_end_and_leave_no_claim() -> None:
    script = secured()
    put(script, N1, "/v1/roles/reader", {"grants": ["read a", "lock", "queue"]})
    script.run(IN_FORCE_S)
    held = json.loads(script.ask(N1, "POST", "/v1/locks/l", b'{"ttl": "5m"}', JSON).body)
    waiting = [
        script.send(N2, method, target, body, bearer(ANN) | headers)
        for method, target, body, headers in (
            ("POST", "/v1/locks/l", b'{"ttl": "5m", "wait": "1m"}', JSON),
            ("POST", "/v1/queues/q/take?wait=1m", b"", {}),
            ("GET", "/v1/kv/a?wait=1m", b"", {"If-None-Match": '"0"'}),
        )
    ]
    script.run(IN_FORCE_S)
    waits = script.process(N2).node.access.waits
    assert len(waits) == len(waiting)
    assert script.ask(N1, "DELETE", "/v1/users/ann").status == 200
    script.run(IN_FORCE_S)
    assert ([each.status for each in waiting], waits) == ([401] * 3, {})
    assert script.ask(N1, "DELETE", f"/v1/locks/l/{held['token']}").status < 300
    assert script.ask(N1, "POST", "/v1/locks/l", b'{"ttl": "5m", "wait": "0s"}', JSON).status == 200
