"""A locked range keeps its keys. Clients would see a breach only in a narrow race, so this looks inside."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from kvstore.store.format.keys import HEAD, HEAD_END
from kvstore.store.txn import apply
from kvstore.store.txn.intents import Prepared
from kvstore.store.txn.ops import Vote
from kvstore.store.write_batch import WriteBatch


@contextmanager
def checking_range_locks(counts: Counter[str], failures: list[str]) -> Iterator[None]:
    """At each decision, count again what the shard has counted for its vote."""
    unreserve = apply._unreserve_leases

    def on_decision(batch: WriteBatch, record: Prepared) -> None:
        for _, (_, spans, wanted), found in Vote(*record.vote).tallies:
            scans = (batch.scan(HEAD + start, HEAD + end if end else HEAD_END) for start, end in spans)
            now = min(sum(1 for scan in scans for _ in scan), wanted + 1)
            counts["range locked"] += 1
            if now != found:
                failures.append(f"the locked range {spans} had {found} keys at the vote, and has {now}")
        unreserve(batch, record)

    with patch.object(apply, "_unreserve_leases", on_decision):
        yield
