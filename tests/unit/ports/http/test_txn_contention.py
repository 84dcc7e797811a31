"""What transactions do outside the log, and what callers and operators learn of contention."""

import json

import pytest

from kvstore.placement import ShardMap
from kvstore.rules.access import tokens
from tests.support.live_cluster import SHARDS, LiveCluster
from tests.support.users import as_user, token_of
from tests.unit.ports.http.txn_calls import get, incr, put

A, B = (
    next(key for number in range(99) if ShardMap(SHARDS).shard_of((key := f"k{number}").encode()) == shard)
    for shard in (1, 2)
)
SESSION = {"KV-Session": "s", "KV-Sequence": "1"}


@pytest.fixture
def cluster():
    with LiveCluster() as made:
        made.stop_clock()
        made.fill({A.encode(): b"0", B.encode(): b"0"})
        yield made


def send(cluster, headers=None, **body):
    body = {{"compares": "if", "otherwise": "else"}.get(name, name): each for name, each in body.items()}
    response = cluster.exchange("n1", "POST", "/v1/txn", headers or {}, json.dumps(body).encode())
    return json.loads(response.body)


def metric(cluster, name):
    lines = cluster.exchange("n1", "GET", "/metrics", {}, b"").body.decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


def logged(cluster):
    return sum(row["applied"] for row in cluster.ask("GET", "/v1/shards")["shards"])


def unchanged(cluster, *keys):
    found = send(cluster, then=[*map(get, keys)])["results"]
    return [{"key": each["key"], "revision": {"eq": each["revision"]}} for each in found]


@pytest.mark.parametrize("keys", [[A], [A, B]])
def test_only_a_read_with_an_identity_uses_the_log(cluster, keys):
    before, gets = logged(cluster), [*map(get, keys)]
    plain = send(cluster, then=gets)
    assert logged(cluster) == before
    assert send(cluster, SESSION, then=gets) == plain
    assert logged(cluster) > before


def test_a_read_outside_the_log_runs_the_branch_that_its_compares_choose(cluster):
    def read(value):
        compares = [{"key": B, "version": {"ge": 1}}, {"key": A, "value": {"eq": value}}]
        done = send(cluster, compares=compares, then=[get(B), get("none")], otherwise=[get(A)])
        return done["succeeded"], [each.get("key") for each in done["results"]]

    assert [read("0"), read("1")] == [(True, [B, None]), (False, [A])]


@pytest.mark.parametrize("keys", [[A], [B, A]])
def test_a_hopeless_commit_stays_out_of_the_log_and_names_its_compare(cluster, keys):
    compares = unchanged(cluster, *keys)
    cluster.fill({A.encode(): b"1"})
    before = logged(cluster)
    done = send(cluster, SESSION, compares=compares, then=[*map(put, keys)])
    assert (done["succeeded"], done["failed"], logged(cluster)) == (False, [len(keys) - 1], before)
    assert metric(cluster, 'kv_txn_conflicts_total{kind="lost"}') == 1


def test_a_commit_with_an_else_branch_runs_it(cluster):
    compares = unchanged(cluster, A)
    cluster.fill({A.encode(): b"1"})
    assert send(cluster, compares=compares, then=[put(B)], otherwise=[incr(B)])["results"][0]["value"] == 1


@pytest.mark.parametrize("identity", [SESSION, {"Idempotency-Key": '"once"'}])
@pytest.mark.parametrize("keys", [[A], [A, B]])
def test_a_retry_gets_its_first_answer_although_it_has_changed_its_keys(cluster, keys, identity):
    body = {"compares": unchanged(cluster, *keys), "then": [*map(incr, keys)]}
    first = send(cluster, identity, **body)
    assert first["succeeded"]
    assert send(cluster, identity, **body) == first


def test_a_loss_in_the_log_names_its_compare_too(cluster):
    compares = [*unchanged(cluster, A), {"key": B, "revision": {"eq": 0}}]
    assert send(cluster, compares=compares, then=[put(A)])["failed"] == [1]


def turn(name, **more):
    return {"id": name, "keys": ["YQ=="], **more}


def test_a_waiter_is_shown_with_its_key_and_gets_the_turn_after_the_holder(cluster):
    def read(name):
        return send(cluster, then=[get("a")], turn=turn(name, wait_ms=60_000))

    assert read("holder")["turn"] == "held"
    assert read("waiter") == {
        "succeeded": False,
        "results": [],
        "revisions": {},
        "turn": "waiting",
        "has_waited": True,
    }
    send(cluster, then=[put("a")], turn=turn("holder"))
    found = read("waiter")
    assert (found["turn"], found["results"][0]["value"]) == ("held", "v")
    [slow] = cluster.ask("GET", "/v1/activity")["slow_requests"]
    assert (slow["operation"], slow["key"]) == ("txn", "a")
    assert metric(cluster, 'kv_txn_conflicts_total{kind="waited"}') == 2


def test_a_waiter_without_patience_reads_without_a_turn_and_leaves_the_line(cluster):
    send(cluster, then=[get("a")], turn=turn("holder", wait_ms=0))
    found = send(cluster, then=[get("a")], turn=turn("hasty", wait_ms=10))
    assert (found["succeeded"], found["turn"]) == (True, "none")
    send(cluster, turn=turn("holder"))
    assert not send(cluster, then=[get("a")], turn=turn("next", wait_ms=0))["has_waited"]


@pytest.mark.parametrize("field", [{"turn": turn("t", wait_ms=1)}, {"as_of": []}])
def test_only_a_read_without_an_identity_may_wait_or_read_an_earlier_moment(cluster, field):
    for headers, op in (({}, put(A)), (SESSION, get(A))):
        assert send(cluster, headers, then=[op], **field)["code"] == "invalid-argument"


def test_only_a_caller_who_may_write_a_key_gets_its_turn_and_only_the_holder_ends_it(cluster):
    for user, grants in {"root": ["admin"], "reader": ["read a"], "writer": ["read a", "write a"]}.items():
        hashes = {tokens.id_of(token_of(user)): tokens.hash_of(token_of(user))}
        cluster.ask("PUT", f"/v1/roles/{user}", {"grants": grants})
        cluster.ask("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": hashes})
    assert cluster.exchange("n1", "PUT", "/v1/auth", as_user("root"), b'{"mode": "on"}').status == 200

    def state_for(user):
        return send(cluster, as_user(user), then=[get("a")], turn=turn("same", wait_ms=0))["turn"]

    assert [state_for("reader"), state_for("writer")] == ["none", "held"]
    send(cluster, as_user("reader"), turn=turn("same"))
    assert state_for("root") == "none"
    assert send(cluster, turn=turn("same"))["code"] == "unauthenticated"
