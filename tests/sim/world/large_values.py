"""Makes the small values of simulated clients count as large, so that they get records of their own."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from unittest.mock import patch

from kvstore.store.format import records
from kvstore.store.kv import large_values, mvcc


@contextmanager
def large_above(value_bytes: int) -> Iterator[None]:
    """The conversion of a tablet also takes many entries, so that faults fall between them."""
    with (
        patch.object(records, "HEAD_VALUE_BYTES_MAX", value_bytes),
        patch.object(mvcc, "RECORD_BYTES_MAX", records.HEAD_BYTES + value_bytes),
        patch.object(large_values, "PAGE_KEYS_MAX", 4),
    ):
        yield


values_in_heads = patch.object(records, "HEAD_VALUE_BYTES_MAX", 1 << 30)
"""For a test in which one large value stands for many small ones, which a delete has to copy."""


@contextmanager
def large_values_of_seed(seed: int) -> Iterator[None]:
    """Two seeds in five store tiny values apart, and one in seven makes tiny writes wait like large ones."""
    with ExitStack() as stack:
        if seed % 5 > 2:
            stack.enter_context(large_above(Random(f"{seed}/large values").choice((0, 4))))
        if seed % 7 == 6:
            stack.enter_context(patch("kvstore.node.replication.routing.router.LARGE_BYTES", 32))
            stack.enter_context(patch("kvstore.ports.redis.service.origin.sender.LARGE_BYTES", 32))
            stack.enter_context(patch("kvstore.node.replication.host.LARGE_BYTES", 32))
            stack.enter_context(patch("kvstore.node.flow.write_queue.LOG_BYTES_MAX", 400))
            stack.enter_context(patch("kvstore.node.flow.blocking_queue.LOG_BYTES_MAX", 400))
        yield
