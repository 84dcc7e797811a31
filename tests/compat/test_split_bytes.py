"""Golden bytes of a split: the record of the seal, and all records of both children.

If a golden line changes, replicas of two releases would make different children from the same tablet.
KV_REWRITE_GOLDEN=1 rewrites the file.
"""

from itertools import takewhile
from pathlib import Path

from kvstore.store import commands
from kvstore.store.commands import RequestIdentity
from kvstore.store.format import keys
from kvstore.store.leases.ops import Attach, GrantTo, Revoke
from kvstore.store.locks.ops import Enter
from kvstore.store.splits.halves import NEITHER, RULES
from tests.compat.op_samples import OPS, STAGING_OPS, STANDBY_OPS, VALUE_OPS
from tests.support.split_tablets import new_tablet, split

GOLDEN = Path(__file__).with_name("split_records.txt")


def current() -> dict[str, str]:
    parent = new_tablet()
    parent.clock_ms = 5_000
    for name in takewhile(lambda name: name != "recovery", OPS):
        parent.run(OPS[name])
    parent.run(GrantTo(b"anns", 2_000, b"ann"), GrantTo(b"over", 2_000, b"ann"), Attach(b"over", 4, 7))
    parent.run(
        commands.put(b"big", bytes(1_000), lease=b"over"), commands.put(b"big", b""), Revoke(b"over", 4)
    )
    parent.run_as(RequestIdentity(b"session", 1, 0, 0, None, None, b"ann"), commands.incr(b"n"))
    parent.run(Enter(b"_locks/b", bytes(16), 1, ttl_ms=900, wait_ms=0, not_after_ms=6_000, value=b""))
    parent.run(OPS["etcd-open"])
    low, high = split(parent)
    lines = {"seal": dict(parent.pairs())[keys.SEAL].hex()}
    standby = new_tablet()
    standby.run(*(STANDBY_OPS[f"standby-{name}"] for name in ("begin", "claim", "stage", "commit")))
    large = new_tablet()
    for op in VALUE_OPS.values():
        large.run(op)
    names = ("low", "high", "standby-low", "standby-high", "values-low", "values-high")
    staging = new_tablet()
    staging.run(*STAGING_OPS.values(), STAGING_OPS["staging-begin"])
    children = low, high, *split(standby), *split(large), *split(staging)
    for name, child in zip((*names, "staging-low", "staging-high"), children, strict=True):
        lines |= {f"{name}:{key.hex()}": value.hex() or "-" for key, value in child.pairs()}
    return lines


def golden() -> dict[str, str]:
    return dict(line.split() for line in GOLDEN.read_text().splitlines())


def test_a_split_writes_the_golden_bytes() -> None:
    assert current() == golden()


def test_the_sample_holds_every_kind_of_record_that_is_copied() -> None:
    kinds = {keys.kind_of(bytes.fromhex(name.partition(":")[2])) for name in golden() if name != "seal"}
    assert {kind for kind, rule in RULES.items() if rule != NEITHER} - kinds == {
        keys.RESTORE,
        keys.CHANGE_READER_PINS,
        keys.TIMELINES,
        keys.BARRIER,
        keys.CLOSED_UNTIL,
        keys.OUTAGES,
        keys.LONG_OUTAGES,
        keys.HOLD_INDEX,
        keys.HOLD_INDEX_CURSOR,
        keys.SWITCHOVER,
    }
