"""Random ops that write every kind of record, and tablets that are split by hand."""

import random
from collections.abc import Callable

from kvstore.placement.hashing import ShardMap
from kvstore.reserved import LEASE_HOMES
from kvstore.rules.limits.limit import Algorithm, Limit
from kvstore.store import MemoryEngines, StoreLimits, commands
from kvstore.store.commands import Op, RequestIdentity
from kvstore.store.counters.ops import Charge, Reset, Take
from kvstore.store.format.keys import HOME_SHARD
from kvstore.store.leases import ops as leases
from kvstore.store.locks import ops as locks
from kvstore.store.restore.ops import PinHistory, PinNamed
from kvstore.store.results import OK
from kvstore.store.splits.copier import Copier
from kvstore.store.splits.ops import NO_OBSTACLE, Seal
from kvstore.store.txn import ops as txn
from kvstore.types import ShardId
from tests.support.packed_queries import ask_packed
from tests.support.sim_files import SimFiles
from tests.support.tablets import VOTERS, Tablet

SHARDS = ShardMap(1)
ROOT = ShardId(0)
LIMITS = StoreLimits(history_revisions=120, session_lifetime_ms=20_000, session_window=8)
KEYS = [b"k%d" % number for number in range(24)] + [b"nul\0%d" % number for number in range(4)]
KEYS += [b"{tag%d}%d" % (number % 3, number) for number in range(6)]
LOCKS = [b"_locks/%d" % number for number in range(6)]
LEASES = [b"l%d" % number for number in range(6)]
HOMES = [b"user:%d" % number for number in range(8)]
COUNTERS = [(b"policy", home + b"\0ip:1", home) for home in HOMES]
COUNTERS += [(b"", b"own\0%b\0x" % home, home + b"\0x") for home in HOMES]
"""Group, subject, and the key that selects the counter's shard."""
RATES = [Limit(Algorithm.SLIDING_LOG, 200, 1_000).packed, Limit(Algorithm.TOKEN_BUCKET, 50, 1_000, 50).packed]
SEAL = Seal(VOTERS.voters)


def new_tablet() -> Tablet:
    return Tablet(MemoryEngines(SimFiles()), "tablet", LIMITS)


def is_in(shard: ShardId) -> Callable[[bytes], bool]:
    """Tells whether a key belongs to a child of the shard `ROOT`, or to a later descendant."""
    shard_map = ShardMap(1, sealed=shard)
    return lambda key: shard_map.shard_of(key) == shard


def keys_in(shard: ShardId, prefix: bytes = b"") -> list[bytes]:
    """Names that belong to `shard` once `prefix` is put before them."""
    return [name for name in (b"n%d" % number for number in range(40)) if is_in(shard)(prefix + name)]


def start_copy(parent: Tablet, shard: ShardId = ROOT) -> tuple[Copier, list]:
    engines = [parent.engines.open(f"{parent.directory}-{half}") for half in ("low", "high")]
    return Copier(parent.machine, SHARDS, shard, *engines), engines


def finish_copy(parent: Tablet, copier: Copier, engines: list) -> list[Tablet]:
    """Returns the children of a sealed parent, opened from what they have flushed."""
    while not copier.is_whole:
        copier.step()
    copier.finish()
    children = []
    for engine in engines:
        engine.flush()
        engine.close()
        child = Tablet(parent.engines, engine.directory)
        child.clock_ms, child.term = parent.clock_ms, parent.term
        children.append(child)
    return children


def seal(tablet: Tablet) -> None:
    assert tablet.run(SEAL) == [[OK, NO_OBSTACLE]]


def split(parent: Tablet, shard: ShardId = ROOT) -> list[Tablet]:
    seal(parent)
    return finish_copy(parent, *start_copy(parent, shard))


class Load:
    """Applies random entries to the tablet of `shard`, with only the keys that belong to it."""

    def __init__(self, seed: int, tablet: Tablet, shard: ShardId = ROOT) -> None:
        self.rng = random.Random(seed)
        self.tablet = tablet
        self.shard = shard
        owns = is_in(shard)
        self.keys, self.locks = list(filter(owns, KEYS)), list(filter(owns, LOCKS))
        self.leases = [lease for lease in LEASES if owns(LEASE_HOMES + lease)]
        self.counters = [(group, subject) for group, subject, home in COUNTERS if owns(home)]

    def run(self, count: int) -> None:
        """Makes `count` applies, each of one or several entries."""
        for _ in range(count):
            entries = []
            for _ in range(self.rng.choice([1, 1, 3])):
                self.tablet.clock_ms += self.rng.choice([0, 1, 50, 400])
                ops = [self.rng.choice([self.own_op, self.own_op, self.shard_op])() for _ in range(3)]
                entries.append(self.tablet.entry(map(self.command, ops)))
            self.tablet.machine.apply(entries)

    def settle(self) -> None:
        """Removes what would make the shard refuse a seal."""
        self.tablet.clock_ms += 100
        for txid in list(self.tablet.machine.intents.pending):
            self.tablet.run(txn.Decide(txid, commit=False, branch=False))

    def command(self, op: Op) -> bytes:
        identity = None
        if self.rng.random() < 0.3:
            sequence = self.tablet.clock_ms // 2_000
            identity = RequestIdentity(b"s%d" % self.rng.randrange(40), sequence, 0, 0, None, None, b"ann")
        return commands.encode(identity, [op])

    def own_op(self) -> Op:
        """An op that touches only the records of the keys, locks, leases or counters that it names."""
        return self.rng.choice(
            [self._key_op, self._key_op, self._lease_op, self._lock_op, self._counter_op]
        )()

    def shard_op(self) -> Op:
        rng, clock_ms = self.rng, self.tablet.clock_ms
        txid, until_ms = b"t%d" % rng.randrange(12), clock_ms + 3_000
        puts = [
            commands.put(key, b"7", lease=rng.choice([None] * 12 + self.leases))
            for key in rng.sample(self.keys, 2)
        ]
        ends = ask_packed(self.tablet.machine, ["lease_ends", 0, 100]) or [[1, b"far", 1, [HOME_SHARD]]]
        generation, lease, kind, shards = rng.choice(ends)
        return rng.choice(
            [
                commands.delete_range(rng.choice(self.keys), None, limit=rng.choice([2, 6])),
                commands.expire(self.tablet.term, rng.choice([1, 100])),
                txn.Txn([], puts, []),
                txn.Prepare(txid, until_ms, [(self.shard, until_ms)], [], puts, [], None, False),
                txn.Decide(
                    rng.choice([txid, *self.tablet.machine.intents.pending]), rng.random() < 0.7, True
                ),
                txn.Ask(txid, until_ms, force=True),
                txn.Finish(list(self.tablet.machine.intents.pending)),
                txn.Pause(b"backup", 10),
                PinHistory(None, 100),
                PinNamed(b"backup", None, 100),
                leases.Ended([(lease, generation, kind)], 2),
                leases.ShardDone([(generation, rng.choice(shards))]),
            ]
        )

    def _key_op(self) -> Op:
        rng, key = self.rng, self.rng.choice(self.keys)
        far = {"lease": b"far", "lease_generation": 2, "lease_until_ms": self.tablet.clock_ms + 5_000}
        return rng.choice(
            [
                commands.put(key, b"%d" % rng.randrange(100)),
                commands.put(key, rng.randbytes(1_100), content_type="a/b"),
                commands.put(key, b"1", ttl_ms=rng.randrange(1, 9_000), prev=True),
                [commands.PUT, key, b"2", far],
                commands.delete(key, prev=True),
                commands.incr(key),
            ]
        )

    def _lease_op(self) -> Op:
        if not self.leases:
            return self._key_op()
        rng, lease = self.rng, self.rng.choice(self.leases)
        generation = (ask_packed(self.tablet.machine, ["lease", lease, None]) or [1])[0]
        return rng.choice(
            [
                leases.Grant(lease, rng.randrange(1, 30_000)),
                leases.GrantTo(lease, 30_000, b"ann"),
                leases.Renew([lease]),
                leases.Revoke(lease, generation),
                leases.Attach(lease, generation, rng.choice([self.shard, 77, 78])),
                *[commands.put(rng.choice(self.keys), b"3", lease=lease)] * 2,
            ]
        )

    def _lock_op(self) -> Op:
        if not self.locks:
            return self._key_op()
        rng, until_ms = self.rng, self.tablet.clock_ms + 5_000
        name, claim = rng.choice(self.locks), b"%016d" % (self.tablet.clock_ms // 5_000 + rng.randrange(3))
        enter = locks.Enter(name, claim, 1, ttl_ms=4_000, wait_ms=3_000, not_after_ms=until_ms, value=b"x")
        return rng.choice([enter, enter, locks.release(name, claim), locks.Renew(name, claim)])

    def _counter_op(self) -> Op:
        group, subject = self.rng.choice(self.counters)
        counter = (group, subject, RATES[subject[5] % 2])
        charge = Charge(self.rng.choice([1, 30]), 1 << 20, (counter,))
        return self.rng.choice([charge, charge, Take(5, 0.5, 1 << 20, counter), Reset(group, subject)])
