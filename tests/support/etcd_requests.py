"""Seeded random requests of etcd's API, on so few keys that they meet each other often."""

import random

from kvstore.ports.etcd.api.messages import pb
from kvstore.store.etcd.tree import MOD

KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a/{x}", b"ab", b"b", b"b/1", b"c", b"\xff", b"\xff\xff"]
"""At most 12, because etcd's sort keeps the order of equal keys only up to that number."""
ENDS = [*KEYS, b"a0", b"b0", b"d", b"\0", b"\0", b"\0"]
VALUES = [b"", b"1", b"2", b"\xff\0", b"long" * 300]
LEASES = [1, 2, -7, (1 << 63) - 1]
TTL_S = 3600


class Requests:
    """The caller keeps `revision` and `floor` up to date, so that revisions are drawn near them."""

    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.revision = 1
        self.floor = 0

    def next(self):
        """Returns the name of a unary method and its request."""
        makers = {
            "Range": (self.range, 25),
            "Put": (self.put, 25),
            "DeleteRange": (self.delete, 4),
            "Txn": (self.txn, 35),
            "Compact": (
                lambda: pb.CompactionRequest(revision=self.some_revision(), physical=self.chance(0.2)),
                2,
            ),
            "LeaseGrant": (self.grant, 4),
            "LeaseRevoke": (lambda: pb.LeaseRevokeRequest(ID=self.lease()), 1),
            "LeaseTimeToLive": (lambda: pb.LeaseTimeToLiveRequest(ID=self.lease(), keys=self.chance(0.8)), 2),
            "LeaseLeases": (pb.LeaseLeasesRequest, 1),
        }
        [name] = self.rng.choices(list(makers), [weight for _, weight in makers.values()])
        return name, makers[name][0]()

    def range(self):
        rng = self.rng
        filters = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        return pb.RangeRequest(
            **self.span(0.8),
            limit=rng.choice([0, 0, 0, 1, 2, 3, 100, -1]),
            revision=self.some_revision() if self.chance(0.3) else 0,
            sort_order=rng.randrange(3),
            sort_target=rng.randrange(5) if self.chance(0.6) else 0,
            keys_only=self.chance(0.2),
            count_only=self.chance(0.1),
            **{name: self.some_revision() for name in filters if self.chance(0.1)},
        )

    def put(self):
        ignore_value, ignore_lease = self.chance(0.08), self.chance(0.1)
        return pb.PutRequest(
            key=self.key(),
            value=b"" if ignore_value and self.chance(0.9) else self.rng.choice(VALUES),
            lease=self.lease() if self.chance(0.03 if ignore_lease else 0.2) else 0,
            prev_kv=self.chance(0.5),
            ignore_value=ignore_value,
            ignore_lease=ignore_lease,
        )

    def delete(self):
        return pb.DeleteRangeRequest(**self.span(0.3), prev_kv=self.chance(0.5))

    def txn(self, depth=0):
        if self.chance(0.01):
            # Near the limit, which a nested Txn shares with those around it.
            return pb.TxnRequest(success=[{"request_range": {"key": b"a"}}] * self.rng.randint(125, 129))
        compares = [self.compare() for _ in range(self.rng.choice([0, 1, 1, 1, 2]))]
        success, failure = ([self.op(depth) for _ in range(self.rng.randrange(4))] for _ in range(2))
        return pb.TxnRequest(compare=compares, success=success, failure=failure)

    def op(self, depth):
        kind = self.rng.choices(["range", "put", "delete_range", "txn"], [8, 7, 2, 3 if depth < 3 else 0])[0]
        makers = {"range": self.range, "put": self.put, "delete_range": self.delete}
        return {f"request_{kind}": self.txn(depth + 1) if kind == "txn" else makers[kind]()}

    def compare(self):
        rng = self.rng
        operands = [
            {"version": rng.randrange(4)},
            {"create_revision": self.some_revision()},
            {"mod_revision": self.some_revision()},
            {"value": rng.choice(VALUES)},
            {"lease": rng.choice([0, *LEASES])},
        ]
        target = rng.randrange(5)
        operand = operands[target] if self.chance(0.9) else rng.choice([{}, *operands])
        return pb.Compare(**self.span(0.3), target=target, result=rng.randrange(4), **operand)

    def grant(self):
        return pb.LeaseGrantRequest(ID=self.lease(), TTL=TTL_S if self.chance(0.9) else 1 << 40)

    def watch(self):
        """Never at the floor, where etcd 3.4 loses deletions and previous values."""
        start = self.some_revision() if self.chance(0.6) else 0
        return pb.WatchCreateRequest(
            **self.span(0.7, may_be_empty=False),
            start_revision=0 if start < 0 or start == self.floor else start,
            prev_kv=self.chance(0.5),
            filters=[kind for kind in range(2) if self.chance(0.15)],
            watch_id=self.rng.randrange(1, 30) if self.chance(0.3) else 0,
        )

    def span(self, range_chance, may_be_empty=True):
        key = self.key() if may_be_empty else self.rng.choice(KEYS)
        if not self.chance(range_chance):
            return {"key": key}
        return {"key": min(key, self.rng.choice(KEYS)), "range_end": self.rng.choice(ENDS)}

    def key(self):
        return b"" if self.chance(0.005) else self.rng.choice(KEYS)

    def lease(self):
        return self.rng.choice(LEASES)

    def some_revision(self):
        if self.chance(0.7):
            return self.rng.randint(max(self.floor, self.revision - 40), self.revision)
        return self.rng.choice([-2, -1, 0, 1, self.floor - 1, self.floor, self.revision, self.revision + 1])

    def chance(self, probability):
        return self.rng.random() < probability


def guarded(key, revision, value=None):
    """A Txn as Kubernetes sends it. Without a value, it deletes the key."""
    write = (
        {"request_delete_range": {"key": key}}
        if value is None
        else {"request_put": {"key": key, "value": value}}
    )
    compare = {"key": key, "target": MOD, "mod_revision": revision}
    return {"compare": [compare], "success": [write], "failure": [{"request_range": {"key": key}}]}
