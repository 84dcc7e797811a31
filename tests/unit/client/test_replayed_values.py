"""A retry gets the values that its write has read, or an error, and never empty values in their place."""

# ruff: noqa: F811 - fixtures

from collections.abc import Callable

import pytest

from kvstore.client import Client, Item, OutcomeUnknown, op
from tests.support.either_client import cluster  # noqa: F401
from tests.support.live_cluster import Drop, LiveCluster, Seen

type Write = Callable[[Client], Item | None]


def in_batch(kv: Client) -> Item | None:
    with kv.batch() as batch:
        deleted = batch.delete("{a}", prev=True)
    return deleted.result().prev


WRITES: list[Write] = [
    lambda kv: kv.put("{a}", "new", prev=True).prev,
    lambda kv: kv.delete("{a}", prev=True).prev,
    lambda kv: kv.commit([], [op.get("{a}"), op.incr("{a}count")]).results[0],
    in_batch,
]


def retried(cluster: LiveCluster, write: Write, value: bytes) -> Item | None:
    def drop_once(seen: Seen) -> None:
        if "kv-session" in seen.headers:
            cluster.after = None
            raise Drop

    with Client(*cluster.endpoints, timeout=600, direct=False) as kv:
        kv.put("{a}", value)
        cluster.after = drop_once
        return write(kv)


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("value", [b"", b"small"])
def test_a_retry_gets_a_small_value(cluster: LiveCluster, write: Write, value: bytes) -> None:
    item = retried(cluster, write, value)
    assert item is not None
    assert (item.value, cluster.after) == (value, None)


@pytest.mark.parametrize("write", WRITES)
def test_a_retry_raises_if_the_value_was_not_kept(cluster: LiveCluster, write: Write) -> None:
    with pytest.raises(OutcomeUnknown, match="was carried out"):
        retried(cluster, write, b"x" * 20_000)
