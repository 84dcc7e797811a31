"""Finds the subscriptions that match a key, with one table for exact keys and one for each prefix length."""

from collections.abc import Sequence
from itertools import chain, repeat
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from kvstore.node.watch.events import Events
from kvstore.placement import ShardMap
from kvstore.store.kv.changes import ChangeOptions
from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.watch.watcher import Subscription

FILTERED_MAX: Final = 64
"""The maximum number of keys and prefixes that are sent as a filter with a read of the change log. With more,
the read is unfiltered."""

type Topic = tuple[bytes, bool]
"""A watched key or prefix, and whether it is a prefix."""


class Interest(msgspec.Struct, frozen=True):
    """The keys to watch: one `key`, several `keys` by shard, or a `prefix`. The empty prefix matches all."""

    key: bytes | None
    prefix: bytes = b""
    keys: dict[ShardId, list[bytes]] | None = None
    is_wide: bool = False
    """Follow also the shards that hold none of `keys`, so that the watch's positions serve any other
    watch."""

    def shards(self, shard_map: ShardMap) -> Sequence[ShardId]:
        """Return the living shards to follow, in hash token order."""
        if self.key is not None:
            return [shard_map.shard_of(self.key)]
        if self.keys is not None and not self.is_wide:
            return sorted(_regrouped(self.keys, shard_map), key=shard_map.start_of)
        return shard_map.shards_of_prefix(self.prefix)

    def regrouped(self, shard_map: ShardMap) -> Interest:
        """Return this interest with its `keys` grouped by the shards of a newer map."""
        if self.keys is None:
            return self
        return msgspec.structs.replace(self, keys=_regrouped(self.keys, shard_map))


class Interests:
    """The subscriptions that follow one log cursor, indexed by key and prefix."""

    __slots__ = ("_exact", "_filter", "_prefixes", "_wants_prev", "subscriptions")

    def __init__(self) -> None:
        self.subscriptions: dict[Subscription, None] = {}
        self._exact: dict[bytes, dict[Subscription, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[Subscription, None]]] = {}
        self._wants_prev = 0
        self._filter: ChangeOptions | None = None

    def __len__(self) -> int:
        return len(self.subscriptions)

    def add(self, subscription: Subscription) -> None:
        self.subscriptions[subscription] = None
        interest = subscription.watcher.interest
        if (keys := _exact_keys(subscription)) is not None:
            for key in keys:
                self._exact.setdefault(key, {})[subscription] = None
        else:
            table = self._prefixes.setdefault(len(interest.prefix), {})
            table.setdefault(interest.prefix, {})[subscription] = None
        self._wants_prev += subscription.watcher.wants_prev
        self._filter = None

    def remove(self, subscription: Subscription) -> None:
        del self.subscriptions[subscription]
        interest = subscription.watcher.interest
        if (keys := _exact_keys(subscription)) is not None:
            for key in keys:
                _discard(self._exact, key, subscription)
        else:
            length = len(interest.prefix)
            _discard(self._prefixes[length], interest.prefix, subscription)
            if not self._prefixes[length]:
                del self._prefixes[length]
        self._wants_prev -= subscription.watcher.wants_prev
        self._filter = None

    def topics_of(self, key: bytes) -> list[Topic]:
        found = [(key, False)] if key in self._exact else []
        for length, table in self._prefixes.items():
            # A key shorter than `length` matches nothing, because all prefixes in the table have that length.
            if key[:length] in table:
                found.append((key[:length], True))
        return found

    def of(self, topic: Topic) -> dict[Subscription, None]:
        name, is_prefix = topic
        return self._prefixes[len(name)][name] if is_prefix else self._exact[name]

    def select(self, subscription: Subscription, page: dict[Topic, Events]) -> Events:
        """Return the subscription's events. Those with the same events of a topic get the same object."""
        interest = subscription.watcher.interest
        if interest.keys is None:
            return (
                page.get((interest.prefix, True) if interest.key is None else (interest.key, False))
                or Events()
            )
        keys = interest.keys[subscription.feed.shard]
        if len(keys) > len(page):
            keys = [
                key for key, is_prefix in page if not is_prefix and subscription in self._exact.get(key, ())
            ]
        topics = tuple(filter(page.__contains__, zip(sorted(keys), repeat(False))))
        events = chain.from_iterable(map(page.__getitem__, topics))
        return page[topics[0]].shared(topics, lambda: Events(sorted(events, key=attrgetter("at"))))

    def options(self) -> ChangeOptions:
        """Return the options for reading the change log. They stay equal while the same keys are watched."""
        if self._filter is None:
            self._filter = self._make_filter()
        return self._filter

    def _make_filter(self) -> ChangeOptions:
        options: ChangeOptions = {"prev": True} if self._wants_prev else {}
        prefixes = [prefix for table in self._prefixes.values() for prefix in table]
        if b"" not in prefixes and len(prefixes) + len(self._exact) <= FILTERED_MAX:
            options["keys"] = sorted(self._exact)
            options["prefixes"] = sorted(prefixes)
        return options


def _regrouped(by_shard: dict[ShardId, list[bytes]], shard_map: ShardMap) -> dict[ShardId, list[bytes]]:
    living = {shard: keys for shard, keys in by_shard.items() if not shard_map.is_sealed(shard)}
    for shard in filter(shard_map.is_sealed, by_shard):
        for key in by_shard[shard]:
            living.setdefault(shard_map.shard_of(key), []).append(key)
    return living


def _exact_keys(subscription: Subscription) -> list[bytes] | None:
    """Return the keys that the subscription watches in its shard, or None if it watches a prefix."""
    interest = subscription.watcher.interest
    if interest.keys is not None:
        return interest.keys.get(subscription.feed.shard, [])
    return None if interest.key is None else [interest.key]


def _discard(table: dict[bytes, dict[Subscription, None]], name: bytes, subscription: Subscription) -> None:
    subscriptions = table[name]
    del subscriptions[subscription]
    if not subscriptions:
        del table[name]
