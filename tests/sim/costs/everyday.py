"""Counts what the everyday jobs of one caller cost three nodes with four shards and spread leaders.

    python -m tests.sim.costs.everyday ["scan 10" ...]

With the names of jobs, it also prints their bytecodes by function. The jobs are those of
`tests.bench.everyday`, made of the real client's plans. A *hop* is one way between two nodes. It takes
`HOP_S` and all else almost nothing, so a job's time shows the hops and timers that it has waited for.
"""

import sys
from collections import Counter
from contextlib import ExitStack, contextmanager
from itertools import count
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from kvstore.client import api_calls, coordination, op, transactions, when
from kvstore.client.transport.exchange import Event, Reply, Sleep
from kvstore.client.transport.plan import ClientCore, execute
from kvstore.client.transport.routes import Routes
from kvstore.client.transport.session import Sessions
from kvstore.node.leases.deletion import REPORT_S
from kvstore.node.replication.frames import Frames
from kvstore.node.txn.coordinator import FINISH_EVERY_S
from kvstore.raft import leader
from kvstore.raft.messages import AppendReply, AppendRequest, Heartbeat
from kvstore.wire import peer
from tests.sim.costs.bytecodes import counting
from tests.sim.stages.script import N1, N2, N3, Script
from tests.sim.stages.watch_stream import Stream

HOP_S = 400e-6
SYNC_S = 1e-6
VALUE = b"v" * 100
KEY_COUNT = 1000
CALL_COUNT = 32


class Cost(NamedTuple):
    """The means for one job. Entries and frames include those that follow the answer."""

    requests: float
    entries: float
    frames: float
    hops: float


class Caller:
    def __init__(self, shard_count=4):
        script = self.script = Script(seed=1, shards=shard_count)
        script.world.after_event = lambda: None
        script.network.faults.delay_low = script.network.faults.delay_high = HOP_S
        for machine in script.cluster.machines.values():
            machine.disk.low = machine.disk.high = SYNC_S
        script.start()
        for shard in range(shard_count):
            script.lead((N1, N2, N3)[shard % 3], shard)
        self._rng, self._numbers, self._counts, self._watch = Random(1), count(), Counter(), None
        self._nodes = {node.client: node.id for node in script.cluster.config.nodes}
        self._core = ClientCore(Routes(list(self._nodes)), Sessions(lambda: self._rng.randbytes(16).hex()))
        self._keys = [b"k/%03d/%d" % divmod(number, 10) for number in range(KEY_COUNT)]
        self._commit(self._keys)
        script.run(3.0)

    def cost_of(self, job, call_count=CALL_COUNT):
        world = self.script.world
        JOBS[job](self)
        self._settle()
        self._counts.clear()
        with self._counting():
            began_at = world.now
            for _ in range(call_count):
                JOBS[job](self)
            self._counts["hops"] = (world.now - began_at) / HOP_S
            self._settle()
        return Cost(*(self._counts[name] / call_count for name in Cost._fields))

    def _settle(self):
        self.script.run(max(REPORT_S, FINISH_EVERY_S) + 0.1)

    @contextmanager
    def _counting(self):
        send, append = Frames._send, leader._append

        def counted_send(frames, hop, node, lane, messages):
            self._counts["frames"] += any(map(_serves_a_call, messages))
            return send(frames, hop, node, lane, messages)

        def counted_append(core, kind, payloads):
            self._counts["entries"] += len(payloads)
            return append(core, kind, payloads)

        with patch.object(Frames, "_send", counted_send), patch.object(leader, "_append", counted_append):
            yield

    def call(self, call):
        script, rng = self.script, self._rng
        plan, event = execute(self._core, call.as_call(), 20, Event(script.world.now, rng.random())), None
        while True:
            try:
                effect = plan.send(event)
            except StopIteration as stop:
                return stop.value
            reply = None
            if isinstance(effect, Sleep):
                script.run(effect.seconds)
            else:
                method, target, headers, body = effect.request
                self._counts["requests"] += target != "/v1/routes"
                answer = script.ask(self._nodes[effect.address], method, target, body, dict(headers))
                headers = {name.lower(): value for name, value in answer.headers.items()}
                reply = Reply(answer.status, headers, bytes(answer.body))
            event = Event.of(script.world.now, rng.random(), reply)

    # ---- the jobs --------------------------------------------------------------------------------

    def some(self, key_count):
        return self._rng.sample(self._keys, key_count)

    def fresh(self):
        return b"new/%d/" % next(self._numbers)

    def _commit(self, keys, compares=()):
        assert self.call(transactions.commit(compares, [op.put(key, VALUE) for key in keys], []))

    def put_all(self, key_count):
        self._commit(self.some(key_count))

    def update(self, key_count):
        items = self.call(transactions.read_all(keys := self.some(key_count)))
        self._commit(keys, [when(item.key).revision.eq(item.revision) for item in items])

    def scan(self, prefix, limit=None):
        keys, pages = api_calls.key_range(prefix, None, None), api_calls.Pages(limit)
        while pages.next_count:
            pages.take(self.call(api_calls.scan_page(keys, pages.cursor, pages.next_count)))

    def count(self, prefix):
        assert self.call(api_calls.count_slice(api_calls.key_range(prefix, None, None), "")) == (10, None)

    def clear(self):
        self.call(op.put((prefix := self.fresh()) + b"a", VALUE))
        assert self.call(api_calls.delete_range(prefix)) == 1

    def lease(self):
        granted = self.call(coordination.grant(30, None))
        self.call(op.put(self.fresh(), VALUE, lease=granted.id))
        assert self.call(coordination.revoke(granted.id, granted.generation, is_holder=True))

    def lock(self):
        queue = coordination.ClaimQueue.lock(self.fresh(), b"me")
        assert self.call(queue.release(self.call(queue.claim(30, 20)).token))

    def notify(self):
        watch = self._watch = self._watch or Stream(self.script, N2, "?prefix=w/")
        seen_count = len(watch.events)
        self.call(op.put(b"w/%d" % self._rng.randrange(100), VALUE))
        self.script.run_until(lambda: len(watch.events) > seen_count, 1.0, "the event comes")


JOBS = {
    "get": lambda caller: caller.call(api_calls.get(*caller.some(1))),
    "put": lambda caller: caller.call(op.put(*caller.some(1), VALUE)),
    "update 1 key": lambda caller: caller.update(1),
    "get_all 2": lambda caller: caller.call(transactions.read_all(caller.some(2))),
    "get_all 20": lambda caller: caller.call(transactions.read_all(caller.some(20))),
    "commit 2 puts": lambda caller: caller.put_all(2),
    "commit 20 puts": lambda caller: caller.put_all(20),
    "update 2 keys": lambda caller: caller.update(2),
    "scan 10": lambda caller: caller.scan(caller.some(1)[0][:-1]),
    "first 20 of all": lambda caller: caller.scan(b"k/", 20),
    "scan 1000": lambda caller: caller.scan(b"k/"),
    "count 10": lambda caller: caller.count(caller.some(1)[0][:-1]),
    "put, delete prefix": Caller.clear,
    "grant, put, revoke": Caller.lease,
    "lock, unlock": Caller.lock,
    "put, see it": Caller.notify,  # This comes last, because its watch stays.
}
_OF_CALLS = (peer.IndexRequest, peer.IndexReply, peer.ForwardRead, peer.ForwardWrite, peer.ForwardReply)


def _serves_a_call(message):
    """Heartbeats do not count, unless they only carry the commit index."""
    if type(message) is not peer.RaftMessages:
        return isinstance(message, _OF_CALLS)
    [inner] = message.messages
    return isinstance(inner, AppendRequest | AppendReply) or (type(inner) is Heartbeat and not inner.round)


def main(jobs):
    caller = Caller()
    print(f"{'':20}", *(f"{name:>9}" for name in Cost._fields))
    for job in jobs or JOBS:
        with ExitStack() as stack:
            bytecodes = stack.enter_context(counting()) if jobs else Counter()
            print(f"{job:20}", *(f"{each:9.2f}" for each in caller.cost_of(job)))
        if jobs:
            with counting() as idle:
                caller._settle(), caller._settle()
            bytecodes -= idle
            for name, total in [("all", bytecodes.total()), *bytecodes.most_common(40)]:
                print(f"{total / (CALL_COUNT + 1):12.0f}  {name}")


if __name__ == "__main__":
    main(sys.argv[1:])
