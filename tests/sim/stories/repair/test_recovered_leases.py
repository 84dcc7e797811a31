"""After a recovery from a lost majority, a key lives exactly as long as its lease."""

from unittest.mock import AsyncMock, patch

import msgspec
import pytest

from kvstore import levels
from kvstore.backup_format.changes import Leases, Records
from kvstore.node.features import SUPPORTED
from kvstore.reserved import LEASE_HOMES
from kvstore.types import NodeId
from tests.sim.runs.bad_day import full_disks
from tests.sim.stages import standby as mirrored
from tests.sim.stages.bank import JSON
from tests.sim.stages.recovering import done, leave_behind, lose, recover
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.split_stages import copy_ahead, holding, seal, wait_for_children
from tests.support.shares import few_slow

HOME, OTHER = 0, 1
LIVING = [N1, NodeId("n4"), NodeId("n5")]


def started(level=SUPPORTED, prepare=lambda cluster: None):
    script = Script(shards=2, level=level)
    prepare(script.cluster)
    script.start()
    script.lead(N2, HOME, OTHER)
    script.run(1.0)
    return script


def lease_in(script, shard, prefix="lease"):
    shard_of = script.process(N2).node.router.shard_of
    names = (f"{prefix}{number}" for number in range(999))
    return next(name for name in names if shard_of(LEASE_HOMES + name.encode()) == shard)


def grant(script, lease, at=N2):
    body = msgspec.json.encode({"id": lease, "ttl": "1h"})
    assert script.ask(at, "POST", "/v1/leases", body, JSON).status == 201


def attach(script, lease, key, at=N2):
    assert script.ask(at, "PUT", f"/v1/kv/{key}?lease={lease}", b"v").status == 201


def revoke(script, lease, at=N1):
    assert script.ask(at, "DELETE", f"/v1/leases/{lease}").status < 300


def recover_from_n1(script):
    lose(script, N2, N3)
    script.network.sift = None
    script.run(2.0)
    recover(script)


def lose_a_grant(level=SUPPORTED):
    script = started(level)
    lease, key = lease_in(script, HOME), script.cluster.key_in(OTHER, "key")
    leave_behind(script, HOME)
    grant(script, lease)
    attach(script, lease, key)
    script.run(0.2)
    recover_from_n1(script)
    assert script.ask(N1, "GET", f"/v1/leases/{lease}").status == 404
    return script, lease, key


def test_the_keys_of_a_lost_grant_are_deleted():
    script, _, key = lose_a_grant()
    assert script.value(N1, key) is None
    script.check()


def test_a_lost_lease_can_be_granted_again_at_once():
    script, lease, key = lose_a_grant()
    grant(script, lease, N1)
    response = script.ask(N1, "PUT", f"/v1/kv/{key}?lease={lease}", b"new")
    assert (response.status, script.value(N1, key)) == (201, "new")


@pytest.mark.slow
def test_below_its_level_the_recovery_leaves_those_keys():
    script, _, key = lose_a_grant(levels.RECOVERED_LEASES - 1)
    assert script.value(N1, key) == "v"
    assert "feature level" in done(script, "open")["leases"]["skipped"]


def recover_as_below_level_10(script):
    steps = {
        "match_keys": AsyncMock(return_value=True),
        "skip_generations": AsyncMock(),
        "revoke_revived": AsyncMock(),
    }
    with patch.multiple("kvstore.node.majority_loss.steps", **steps):
        recover_from_n1(script)


def test_a_repeat_spares_a_new_lease_that_has_the_generation_of_a_tombstone():
    script = started()
    lease, key = lease_in(script, HOME), script.cluster.key_in(HOME, "key")
    leave_behind(script, HOME)
    grant(script, lease)
    attach(script, lease, script.cluster.key_in(OTHER, "old"))
    revoke(script, lease, N2)
    script.run(0.2)
    recover_as_below_level_10(script)
    grant(script, lease, N1)
    attach(script, lease, key, N1)
    done(script, "open")
    script.run(3.0)
    assert (script.ask(N1, "PUT", f"/v1/leases/{lease}/keepalive").status, script.value(N1, key)) == (
        200,
        "v",
    )


def test_a_repeat_at_the_higher_level_spares_a_lease_that_was_granted_again_meanwhile():
    script = started()
    lease, (old, new) = lease_in(script, HOME), (script.cluster.key_in(OTHER, each) for each in "ab")
    leave_behind(script, HOME)
    grant(script, lease_in(script, HOME, "other"))
    grant(script, lease)
    attach(script, lease, old)
    script.run(0.2)
    recover_as_below_level_10(script)
    grant(script, lease, N1)
    attach(script, lease, new, N1)
    assert done(script, "open")["leases"] == {"deleted_keys": 1, "revoked_leases": 0, "skipped": None}
    assert script.ask(N1, "PUT", f"/v1/leases/{lease}/keepalive").status == 200
    assert script.values(N1, [old, new]) == {old: None, new: "v"}
    # Without a skip, the next generation would be the one whose tombstone the repeat has written.
    revoke(script, lease)
    grant(script, lease, N1)
    attach(script, lease, new, N1)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_key_whose_home_has_forgotten_its_shard_ends_with_the_lease(is_full):
    script = started(prepare=lambda cluster: full_disks.prepare(cluster, 600.0))
    lease, key = lease_in(script, HOME), script.cluster.key_in(OTHER, "key")
    grant(script, lease)
    script.run(0.2)
    leave_behind(script, HOME)
    attach(script, lease, key)
    script.run(0.2)
    if is_full:
        full_disks.leave_free(script.cluster, N1, full_disks.FREE_BYTES_MIN - 200_000)
    recover_from_n1(script)
    assert script.value(N1, key) == "v"
    revoke(script, lease)
    assert script.value(N1, key) is None


@pytest.mark.parametrize(("has_key", "is_granted_again"), [(True, False), (True, True), (False, True)])
def test_a_lease_whose_end_was_lost_does_not_live_on_without_its_keys(has_key, is_granted_again):
    script = started()
    lease, key = lease_in(script, HOME), script.cluster.key_in(OTHER, "key")
    grant(script, lease)
    if has_key:
        attach(script, lease, key)
    script.run(0.2)
    leave_behind(script, HOME)
    revoke(script, lease, N2)
    if is_granted_again:
        grant(script, lease)
        attach(script, lease, key)
    script.run(0.2)
    recover_from_n1(script)
    assert script.ask(N1, "PUT", f"/v1/leases/{lease}/keepalive").status == 404
    grant(script, lease, N1)
    attach(script, lease, key, N1)


@pytest.mark.slow
def test_mirrored_keys_stay_although_their_home_has_lost_the_mirrors_claim(monkeypatch):
    standby = mirrored.Standby(shards=2)
    standby.lead(N2, HOME, OTHER)
    standby.run(1.0)
    lease, key = lease_in(standby, HOME).encode(), standby.cluster.key_in(OTHER, "key")
    leave_behind(standby, HOME)
    monkeypatch.setattr("tests.sim.stages.standby.N1", N2)
    standby.claim()
    rows = mirrored.keys([key.encode(), b"v", None, lease, None])
    standby.feed(Leases([[lease, 3_600_000]]), Records([]), rows, mirrored.cut(1))
    standby.run(0.3)
    recover_from_n1(standby)
    assert standby.value(N1, key, "stale") == "v"


def test_a_lost_deletion_is_repeated_and_other_keys_stay(monkeypatch):
    monkeypatch.setattr("kvstore.store.majority_loss.queries.SEEKS_MAX", 2)
    monkeypatch.setattr("kvstore.node.majority_loss.leases.KEYS_MAX", 2)
    script = started()
    leases = [lease_in(script, number % 2, "l" * (1 + number)) for number in range(8)]
    keys = {
        script.cluster.key_in(shard, f"{lease}-{number}-"): lease
        for lease in leases
        for number, shard in enumerate((HOME, OTHER, OTHER, OTHER))
    }
    for lease in leases:
        grant(script, lease)
    for key, lease in keys.items():
        attach(script, lease, key)
    script.run(0.2)
    leave_behind(script, OTHER)
    for lease in (revoked := leases[2::2]):
        revoke(script, lease, N2)
    script.run(0.2)
    recover_from_n1(script)
    assert script.values(N1, keys) == {key: None if each in revoked else "v" for key, each in keys.items()}
    script.check()


@pytest.mark.slow
def test_a_parent_that_stands_in_for_its_children_keeps_its_leases():
    script = Script()
    script.start()
    script.run(0.5)
    keys = {f"key{number}": f"lease{number}" for number in range(8)}
    for key, lease in keys.items():
        grant(script, lease)
        attach(script, lease, key)
    with holding("seal"):
        copy_ahead(script)
        script.lead(N2)
    leave_behind(script, 0)
    with holding("advance"):
        seal(script)
        wait_for_children(script)
        script.run(0.3)
        lose(script, N2, N3)
        script.network.sift = None
        script.run(2.0)
    recover(script)
    assert {*script.values(N1, keys).values()} == {"v"}
    for lease in keys.values():
        revoke(script, lease)
    assert {*script.values(N1, keys).values()} == {None}


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_key_that_a_transaction_locks_in_a_shard_that_went_on_is_deleted_too(is_interrupted):
    script = Script(nodes=5, shards=8, replication=3)
    script.start()
    dead_in = {
        shard: sum(shard in (each.shard for each in script.process(node).replicas()) for node in (N2, N3))
        for shard in range(8)
    }
    lost, kept = max(dead_in, key=dead_in.get), min(dead_in, key=dead_in.get)
    script.lead(N2, lost)
    lease, key = lease_in(script, lost), script.cluster.key_in(kept, "key")
    leave_behind(script, lost, nodes=LIVING)
    grant(script, lease)
    attach(script, lease, key)
    puts = [{"op": "put", "key": each, "value": "w"} for each in (key, script.cluster.key_in(lost, "other"))]
    script.send(N2, "POST", "/v1/txn", msgspec.json.encode({"then": puts}), JSON)
    intents = script.replica(script.leader(kept), kept).machine.intents
    script.run_until(lambda: bool(intents.pending), 1.0, "the key is locked")
    if is_interrupted:
        with patch("kvstore.node.majority_loss.steps.match_keys", AsyncMock(return_value=True)):
            recover_from_n1(script)
        assert script.value(N1, key) == "v"
        done(script, "open")
    else:
        recover_from_n1(script)
    assert script.value(N1, key) is None


@pytest.mark.parametrize("seed", few_slow(range(12), 2))
def test_keys_and_leases_agree_after_a_loss_under_load(seed):
    """Two of five nodes are lost, so some shards go on. Transactions attach keys in both kinds of shards."""
    script = Script(seed=seed, nodes=5, shards=8, replication=3)
    script.start()
    rng, leases = script.world.rng, [f"lease{number}" for number in range(40)]
    keys = {f"{lease}-{number}": lease for lease in leases for number in range(4)}

    def later(delay_s, method, target, body=None):
        content = b"" if body is None else msgspec.json.encode(body)
        script.world.after(delay_s, script.send, rng.choice(LIVING), method, target, content, JSON)

    for number, lease in enumerate(leases):
        at_s, own = 0.025 * number, [key for key, each in keys.items() if each == lease]
        later(at_s, "POST", "/v1/leases", {"id": lease, "ttl": "1h"})
        later(at_s + 0.05, "PUT", f"/v1/kv/{own[0]}?lease={lease}", 1)
        puts = [{"op": "put", "key": key, "value": "v", "lease": lease} for key in own[1:]]
        later(at_s + rng.uniform(0.05, 0.3), "POST", "/v1/txn", {"then": puts})
        if rng.random() < 0.3:
            later(at_s + rng.uniform(0.1, 0.5), "DELETE", f"/v1/leases/{lease}")
    script.run(0.5)
    behind = {shard for shard in range(8) if rng.random() < 0.7}
    leave_behind(script, *behind, nodes=LIVING)
    script.run(0.4)
    lose(script, N2, N3)
    script.network.sift = None
    script.run(8.0)
    before = {key for key in keys if script.get(N1, key, "stale", KV_Timeout="0.1s").status == 200}
    recover(script)
    script.run(10.0)
    alive = {each for each in leases if script.ask(N1, "GET", f"/v1/leases/{each}").status == 200}
    present = {key for key, value in script.values(N1, keys).items() if value}
    assert present
    assert {key for key in before if keys[key] in alive} <= present, "a key of a living lease is gone"
    assert {keys[key] for key in present} <= alive, "a key has outlived its lease"
    for lease in sorted(alive):
        revoke(script, lease)
    assert {*script.values(N1, keys).values()} == {None}, "a key has outlived its lease"
    script.check()
