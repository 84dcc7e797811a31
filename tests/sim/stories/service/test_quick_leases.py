"""A revoke that names its generation, and the first key of a lease in a shard, write without reading."""

import msgspec
import pytest

from kvstore import levels
from kvstore.reserved import LEASE_HOMES
from tests.sim.stages.bank import JSON
from tests.sim.stages.script import N1, N2, Script

pytestmark = pytest.mark.parametrize("level", [levels.QUICK_LEASES - 1, levels.QUICK_LEASES])


def started(level):
    """N1 leads the home of the lease `l`, and N2 the other shard, which has the returned key."""
    script = Script(shards=2, level=level)
    script.start()
    home = script.process(N1).node.router.shard_of(LEASE_HOMES + b"l")
    script.lead(N1, home)
    script.lead(N2, 1 - home)
    script.run(1.0)
    return script, script.cluster.key_in(1 - home, "key")


def grant(script):
    response = script.ask(N1, "POST", "/v1/leases", msgspec.json.encode({"id": "l", "ttl": "1h"}), JSON)
    return response.headers["KV-Generation"]


def attach(script, key):
    return script.ask(N2, "PUT", f"/v1/kv/{key}?lease=l", b"v").status


def revoke(script, sequence, generation=None):
    identity = {"KV-Session": "a" * 32, "KV-Sequence": str(sequence)}
    query = "" if generation is None else f"?generation={generation}"
    return script.ask(N1, "DELETE", f"/v1/leases/l{query}", b"", identity).status


def test_only_the_named_generation_is_revoked_and_a_retry_gets_the_same_answer(level):
    script, key = started(level)
    first = grant(script)
    assert attach(script, key) == 201
    assert (revoke(script, 1, first), script.value(N2, key)) == (200, None)
    assert (revoke(script, 2, first), attach(script, key)) == (404, 404)
    second = grant(script)
    assert attach(script, key) == 201
    number = second.rpartition("-")[2]
    for sequence, other in enumerate((first, f"00000000-{number}", "x", f"{second}{'9' * 30}"), 3):
        assert revoke(script, sequence, other) == 404
    assert (revoke(script, 1, first), revoke(script, 1), script.value(N2, key)) == (200, 200, "v")
    assert (revoke(script, 9, second), script.value(N2, key)) == (200, None)
    script.check()


def test_a_key_ends_with_the_new_lease_although_the_nodes_replica_shows_the_old_one(level):
    script, key = started(level)
    first = grant(script)
    attach(script, key)
    script.run(1.0)
    assert revoke(script, 1, first) == 200
    second = grant(script)
    assert attach(script, key) == 201
    assert (revoke(script, 2, second), script.value(N2, key)) == (200, None)


def test_further_keys_of_a_registered_shard_cost_the_home_no_entry(level):
    script, key = started(level)
    grant(script)
    attach(script, key)
    script.run(1.0)
    home = script.replica(N1, script.process(N1).node.router.shard_of(LEASE_HOMES + b"l")).core
    before = home.last_index
    assert [attach(script, key) for _ in range(5)] == [200] * 5
    assert home.last_index == before
