"""Finds the subscriptions that match a key, with one table for exact keys and one for each prefix length."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from kvstore.types import ShardId

if TYPE_CHECKING:
    from kvstore.node.watch.watcher import Subscription

FILTERED_MAX: Final = 64
"""The maximum number of keys and prefixes that are sent as a filter with a read of the change log. With more,
the read is unfiltered."""


class Interest(msgspec.Struct, frozen=True):
    """The keys to watch: one `key`, several `keys` by shard, or a `prefix`. The empty prefix matches all."""

    key: bytes | None
    prefix: bytes = b""
    keys: dict[ShardId, list[bytes]] | None = None


class Interests:
    """The subscriptions that follow one log cursor, indexed by key and prefix."""

    __slots__ = ("_exact", "_filter", "_prefixes", "_wants_prev", "subscriptions")

    def __init__(self) -> None:
        self.subscriptions: dict[Subscription, None] = {}
        self._exact: dict[bytes, dict[Subscription, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[Subscription, None]]] = {}
        self._wants_prev = 0
        self._filter: dict[str, Any] | None = None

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

    def of(self, key: bytes) -> list[Subscription]:
        found = list(self._exact.get(key, ()))
        for length, table in self._prefixes.items():
            # A key shorter than `length` matches nothing, because all prefixes in the table have that length.
            below = table.get(key[:length])
            if below is not None:
                found.extend(below)
        return found

    def options(self) -> dict[str, Any]:
        """Return the options for reading the change log. They stay equal while the same keys are watched."""
        if self._filter is None:
            self._filter = self._make_filter()
        return self._filter

    def _make_filter(self) -> dict[str, Any]:
        options: dict[str, Any] = {"prev": True} if self._wants_prev else {}
        prefixes = [prefix for table in self._prefixes.values() for prefix in table]
        if b"" not in prefixes and len(prefixes) + len(self._exact) <= FILTERED_MAX:
            options["keys"] = sorted(self._exact)
            options["prefixes"] = sorted(prefixes)
        return options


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
