"""The log entries that transactions cost."""

from functools import partial

import pytest

from tests.sim.stages.rivals import rivals_in, started
from tests.sim.stages.script import N1, N2, N3, Script

pytestmark = pytest.mark.slow

TRANSFER_ENTRIES = 4
"""A prepare and a decision in each of two shards."""


def entry_count(script: Script) -> int:
    return sum(script.replica(script.leader(shard), shard).core.commit for shard in range(4))


def test_reads_write_no_log_entry() -> None:
    with rivals_in(script := started()) as rivals:
        before, names = entry_count(script), [*rivals.accounts, "k1", "k2", "k3"]
        for client in (rivals.client(), rivals.client(N1), rivals.client(N2), rivals.client(N3)):
            rivals.call(client, partial(client.get_all, *names))
            rivals.call(client, partial(client.transact, lambda txn: [txn.get(name) for name in names]))
    assert entry_count(script) == before


def test_a_contended_transfer_writes_hardly_more_entries_than_a_lone_one() -> None:
    with rivals_in(script := started()) as rivals:
        before = entry_count(script)
        rivals.begin([rivals.client() for _ in range(16)], 3)
        rivals.finish()
    assert entry_count(script) - before <= 1.1 * TRANSFER_ENTRIES * rivals.commit_count
