"""What the seal waits for and what the children inherit, as callers see it.

Each test fails with a bug of `tests/sim/planted/bugs/split_halves.py`.
"""

from typing import Any
from unittest.mock import patch

import msgspec
import pytest

from kvstore.node.txn import resolver
from kvstore.raft.messages import AppendRequest
from kvstore.service.backup import full as backup
from kvstore.store import commands
from kvstore.store.results import OK
from kvstore.store.txn.apply import COMMITTED, YES
from kvstore.store.txn.ops import Decide, Prepare
from kvstore.types import ShardId
from tests.sim.stages.script import N1, N2, Script

JSON = {"Content-Type": "application/json"}
BY_ONE = b'{"by":1}'


def started(shards: int = 1) -> Script:
    script = Script(shards=shards)
    script.start()
    return script


def wait_until_ready(script: Script) -> None:
    """Run until all running nodes have copied shard 0."""

    def are_ready() -> bool:
        return all(script.replica(name).is_ready_to_seal for name in script.cluster.processes)

    script.run_until(are_ready, 15.0, "the copies are ready")


def write(script: Script, shard: int, op: commands.Op) -> list[Any]:
    """Send an op as a coordinator of transactions would."""
    node = script.process(N1).node
    answers: list[Any] = []
    deadline = node.host.runtime.now() + 2.0
    command = commands.encode(None, [op])
    node.router.write_then(ShardId(shard), command, True, deadline, lambda answer, _: answers.append(answer))
    script.run_until(lambda: bool(answers), 3.0, "the op is answered")
    return answers[0].result.results[0]


def prepare(script: Script, shard: int, key: str) -> None:
    """Prepare one part of a transaction over the shards 0 and 1, whose coordinator does nothing else."""
    op = Prepare(
        b"t", 50_000, [(0, 50_000), (1, 50_000)], [], [commands.put(key.encode(), b"new")], [], None, False
    )
    assert write(script, shard, op)[:2] == [OK, YES]


def test_writes_behind_the_seal_are_applied_once_and_by_a_child() -> None:
    script = started()
    script.set_cluster(shards=2)
    wait_until_ready(script)
    leader, keys = script.leader(), [script.cluster.key_in(child) for child in (1, 2)]
    log = script.replica(leader).core.log
    script.run_until(lambda: script.replica(leader).may_be_sealed, 5.0, "the seal is proposed")
    seal_index = log.last_index
    # The writes follow the seal in the log, but are committed only after the children are created.
    script.sift(
        lambda source, target, message: (
            not isinstance(message, AppendRequest)
            or all(each.index <= seal_index for each in message.entries)
        )
    )
    sent = [script.send(leader, "POST", f"/v1/kv/{key}?op=incr", BY_ONE) for key in keys]
    script.run_until(lambda: script.leader(1) is not None, 1.0, "a child has a leader")
    assert script.replica(leader).machine.applied == seal_index < log.last_index
    script.mend()
    script.wait_for_splits(2)
    assert [each.status for each in sent] == [200, 200]
    assert script.values(N2, keys) == dict.fromkeys(keys, "1"), "a write behind the seal is lost or doubled"
    script.check()


@pytest.mark.slow
def test_a_transaction_that_is_prepared_when_the_seal_comes_commits_in_the_right_child() -> None:
    script = started(shards=2)
    keys = [script.cluster.key_in(3), script.cluster.key_in(1)]
    script.set_cluster(shards=4)
    wait_until_ready(script)
    prepare(script, 0, keys[0])
    with patch.object(resolver, "ASK_S", resolver.FORCE_S):
        prepare(script, 1, keys[1])
        script.world.run_while(lambda: script.cluster.shard_map.sealed == 0, 1.5)
        assert script.cluster.shard_map.sealed == 0, "sealed while a transaction is prepared"
        script.wait_for_splits(4)
    assert script.values(N1, keys) == dict.fromkeys(keys, "new"), "half of a transaction"
    script.check()


def test_a_transaction_that_only_the_sealed_shard_has_committed_commits_everywhere() -> None:
    script = started(shards=2)
    keys = [script.cluster.key_in(3), script.cluster.key_in(1)]
    script.set_cluster(shards=4)
    wait_until_ready(script)
    with patch.object(resolver, "ASK_S", resolver.FORCE_S):
        for shard, key in enumerate(keys):
            prepare(script, shard, key)
        assert write(script, 0, Decide(b"t", commit=True, branch=True))[:2] == [OK, COMMITTED]
        script.wait_for_seal(0)
        assert script.replica(script.leader(1), 1).machine.intents.prepared_count == 1
    script.wait_for_splits(4)
    assert script.values(N1, keys) == dict.fromkeys(keys, "new"), "half of a transaction"
    script.check()


@pytest.mark.slow
def test_a_backup_that_has_begun_can_be_read_to_its_end() -> None:
    script = started()
    written = script.fill(N1, 4)
    with patch.object(backup, "PIN_MS", 6_000):
        [shard] = msgspec.json.decode(script.ask(N1, "POST", "/v1/backup").body)["shards"]
    script.set_cluster(shards=2)
    script.run(5.0)
    page = script.ask(
        N2, "GET", f"/v1/backup/0?revision={shard['revision']}", b"", {"Accept": "application/msgpack"}
    )
    assert page.status == 200, "the backup has lost its shard"
    assert len(msgspec.msgpack.decode(page.body)["items"]) == len(written)
    script.wait_for_splits(2)
    script.check()


def test_a_write_that_is_repeated_after_the_seal_is_applied_once_in_either_child() -> None:
    script = started()
    keys = [script.cluster.key_in(child) for child in (1, 2)]

    def count() -> None:
        for key in keys:
            assert (
                script.ask(N1, "POST", f"/v1/kv/{key}?op=incr", BY_ONE, {"Idempotency-Key": key}).status
                == 200
            )

    count()
    script.split(2)
    count()
    assert script.values(N1, keys) == dict.fromkeys(keys, "1"), "a write was applied twice"
    script.check()


def test_a_revoke_after_the_split_deletes_the_keys_in_both_halves_of_the_home_shard() -> None:
    script = started()
    keys = [script.cluster.key_in(child) for child in (1, 2)]
    assert script.ask(N1, "POST", "/v1/leases", b'{"id":"job","ttl":"10m"}', JSON).status == 201
    for key in keys:
        assert script.ask(N1, "PUT", f"/v1/kv/{key}?lease=job", b"1").status == 201
    script.split(2)
    assert script.values(N1, keys) == dict.fromkeys(keys, "1")
    assert script.ask(N1, "DELETE", "/v1/leases/job").status == 200
    assert script.values(N1, keys) == dict.fromkeys(keys), "a key outlives its lease"
    script.check()
