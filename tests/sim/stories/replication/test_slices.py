"""Reads, crashes, snapshots and splits that fall between two slices of an entry."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import msgspec
import pytest

from kvstore.node.replication.host import APPLY_S
from kvstore.node.replication.limits import COPYING_COMMANDS_MAX, ReplicaLimits
from kvstore.node.watch import tail
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.store import commands
from kvstore.store.kv import changes
from kvstore.store.txn.ops import Get, Txn
from tests.sim.stages.bank import JSON, OPENING, Bank, put
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.world.slices import slices
from tests.support.etcd_calls import LocalCall

KEYS = [f"{{tag}}{number}" for number in range(6)]
PAUSE_S = 0.05


@contextmanager
def slow(*names: str, shard: int = 0, pause_s: float = PAUSE_S) -> Iterator[None]:
    """The replicas of the shard on these nodes take their time between slices."""
    with slices(1, lambda replica: pause_s * (replica.shard == shard and replica.me.startswith(names))):
        yield


def filled() -> Script:
    script = Script()
    script.start()
    script.lead(N1, 0)
    write_all(script, "old")
    script.run(0.5)
    return script


def write_all(script: Script, value: str):
    body = msgspec.json.encode({"then": [put(key, value) for key in KEYS]})
    return script.send(N1, "POST", "/v1/txn", body, JSON)


def run_to_the_middle(script: Script, name: str) -> None:
    """Until the replica has written an old version ahead."""
    machine = script.replica(name).machine
    count = machine.written_count
    script.run_until(lambda: machine.is_paused and machine.written_count > count, 2.0, "it is half done")


def assert_alike(script: Script, shard: int = 0) -> None:
    script.run(3.0)
    first, *others = (
        list(script.replica(name, shard).machine.engine.scan(b"", b"\xff")) for name in (N1, N2, N3)
    )
    assert others == [first, first], "the tablets differ"


def test_no_read_sees_half_of_an_entry() -> None:
    script = filled()
    with slow(N2):
        write_all(script, "new")
        run_to_the_middle(script, N2)
        seen = [script.value(N2, key, "stale") for key in KEYS]
        assert seen == ["old"] * len(KEYS), "a read saw half of an entry"
        assert script.value(N2, KEYS[-1]) == "new"


@pytest.mark.slow
def test_a_read_waits_for_a_transaction_until_its_last_slice() -> None:
    """The read arrives while the account is locked, and the slices of the decision outlast some ticks."""
    bank = Bank()
    with slow(N1, pause_s=0.1):
        transfer = bank.transfer(N2)
        bank.wait_until_held(0)
        read = bank.script.send(N1, "GET", f"/v1/kv/{bank.accounts[0]}")
        bank.script.run_until(lambda: read.is_done and transfer.is_done, 4.0, "both are answered")
    assert transfer.status == 200
    assert read.response.body == b"%d" % (OPENING - 1), "a read passed the transaction"


@pytest.mark.slow
def test_a_replica_that_is_flushed_and_loses_power_in_an_entry_applies_it_again() -> None:
    script = filled()
    with slow(N2):
        write_all(script, "new")
        run_to_the_middle(script, N2)
        script.replica(N2).machine.flush()()
        script.cut_power(N2)
        script.restart(N2)
        assert_alike(script)
    assert [script.value(N2, key, "stale") for key in KEYS] == ["new"] * len(KEYS)


@pytest.mark.slow
def test_the_children_of_a_split_get_the_versions_that_were_written_ahead() -> None:
    script = filled()
    with slices(1, lambda replica: 0):
        script.set_cluster(shards=2)
        script.run_until(lambda: script.replica(N1).is_ready_to_seal, 10.0, "the copy is whole")
        revision = script.replica(N1).machine.revision
        written = write_all(script, "new")
        script.wait_for_splits(2)
    assert written.status == 200
    for key in KEYS:
        answer = script.ask(N1, "GET", f"/v1/kv/{key}?revision={revision}")
        assert answer.body == b"old", "an old version is lost"


def test_a_pass_applies_for_a_bounded_time_and_every_shard_gets_its_turn(monkeypatch) -> None:
    script = Script(nodes=1, shards=4)
    script.start()
    script.run(1.0)
    node, applied = script.process(N1).node, []
    host, now, apply_slice = node.host, node.host.runtime.now, node.host._apply_slice

    def noted(replica):
        if replica.committed:
            applied.append((host.pass_count, replica.shard))
        return apply_slice(replica)

    monkeypatch.setattr(host, "_apply_slice", noted)
    monkeypatch.setattr(host.runtime, "now", lambda: now() + len(applied) * APPLY_S * 0.6)
    command = commands.encode(None, [commands.delete(key.encode()) for key in KEYS])
    for shard in range(4):
        host.replicas[shard].limits = ReplicaLimits(apply_work=1)
        node.router.write_then(shard, command, False, now() + 5, lambda answer, error: None)
    script.run_until(lambda: len(applied) >= 12, 1.0, "all shards apply")
    assert max(Counter(number for number, _ in applied).values()) == 2
    assert Counter(shard for _, shard in applied[:12]) == dict.fromkeys(range(4), 3)


@pytest.mark.slow
@pytest.mark.parametrize("via", [N1, N2])
def test_an_entry_has_few_commands_that_copy_stored_values(via) -> None:
    script = filled()
    router, core = script.process(via).node.router, script.replica(N1).core

    def most_in_an_entry(op) -> int:
        index, answers = core.last_index, []
        deadline = script.process(via).node.host.runtime.now() + 5
        for _ in range(30):
            router.write_then(
                0, commands.encode(None, [op]), False, deadline, lambda it, _: answers.append(it)
            )
        script.run_until(lambda: len(answers) == 30, 1.0, "all are answered")
        entries = core.log.between(index, core.last_index)
        return max(len(msgspec.msgpack.decode(entry.payload)) - 1 for entry in entries)

    assert most_in_an_entry(commands.put(b"k", b"v")) > COPYING_COMMANDS_MAX
    for op in (
        commands.put(b"k", b"v", prev=True),
        Txn([], [Get(b"k")], []),
        commands.delete_range(b"a", b"b"),
    ):
        assert most_in_an_entry(op) == COPYING_COMMANDS_MAX


@pytest.mark.slow
@pytest.mark.parametrize("has_replica", [True, False])
def test_watches_read_a_revision_with_large_replaced_values_in_parts(monkeypatch, has_replica) -> None:
    """The revision has 60 KB and a page 20 KB. etcd's clients still get it in one message."""
    script = Script(replication=1)
    script.start()
    script.run(1.5)
    name = next(each for each in (N1, N2, N3) if (each == script.leader()) == has_replica)
    port, value = EtcdPort(script.process(name).etcd.service), bytes(10_000)

    def call(method, **fields):
        sent = LocalCall(port, method, METHODS[method].request(**fields))
        script.run_until(lambda: sent.is_ended, 6.0, "the call is answered")
        return sent.result()

    def watch(**fields):
        stream = LocalCall(port, "Watch")
        stream.write(create_request={"key": b"0", "prev_kv": True, **fields})
        script.run(0.5)
        assert stream.messages.pop(0).created
        return stream

    for number in range(6):
        call("Put", key=b"%d" % number, value=value)
    monkeypatch.setattr(changes, "BYTES_MAX", 20_000)
    monkeypatch.setattr(changes, "WHOLE_BYTES_MAX", 30_000)
    monkeypatch.setattr(tail, "PREV_BYTES_MAX", 40_000)
    first, everything = watch(range_end=b"1"), watch(range_end=b"9")
    revision = call("DeleteRange", key=b"0", range_end=b"9").header.revision
    script.run(0.5)
    for stream in (everything, watch(range_end=b"9", start_revision=revision)):
        [message] = stream.read()
        assert [event.kv.key for event in message.events] == [b"%d" % number for number in range(6)]
        assert [event.prev_kv.value for event in message.events] == [value] * 4 + [b""] * 2
    assert [len(message.events) for message in first.read()] == [1]
