"""The requests of the two kinds of shared caches.

A *fill* stores a value that was loaded after a miss. It must fail if the entry has been deleted since the
load began, because the value may be older than the change that caused the delete.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from functools import cache
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from kvstore.client import api_calls, arguments, cached, op
from kvstore.client.op import Operation
from kvstore.client.steps import Steps
from kvstore.client.transactions import commit, when
from kvstore.client.transport.plan import ApiCall
from kvstore.core.placement.hashing import TOKEN_BITS, token_of
from kvstore.errors import Conflict
from kvstore.reserved import CACHED, CACHES

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client
    from kvstore.client.arguments import Duration

REPLICATED_TTL_S: Final = 600.0
MARKER_TTL_S_MIN: Final = 600.0
"""A load's marker lives this long, or as long as its entry would. A slower load stores nothing."""
MARKER_SHIFT: Final = TOKEN_BITS - 8
"""A marker's hash token has the same leading bits as its entry's. So with up to 256 shards, a fill is a
transaction in one shard."""


class MemoryEntries:
    """Entries in the memory of the nodes. From feature level 6, a miss comes with a token for the fill."""

    def __init__(self, kv: Client | AsyncClient, name: str, ttl_s: float | None) -> None:
        self._kv, self._name, self._ttl_s = kv, name, ttl_s

    def get(self, key: str | bytes) -> Operation[Any]:
        return cached.get(self._name, key)

    def put(self, key: str | bytes, value: str | bytes, ttl: Duration | None) -> Operation[Any]:
        return cached.put(self._name, key, value, self._ttl_s if ttl is None else ttl)

    def fill(self, key: str | bytes, value: bytes, ttl_s: float | None, token: str | None) -> Operation[Any]:
        return cached.put(self._name, key, value, ttl_s or self._ttl_s, if_absent=True, fill_token=token)

    def delete(self, key: str | bytes) -> Steps[bool]:
        return bool((yield self._kv._call(cached.delete(self._name, key), None)))

    def clear(self) -> Steps[None]:
        """Write the settings unchanged, which empties the cache."""
        path = f"/v1/caches/{self._name}"
        with suppress(Conflict):  # another write of the settings has emptied it too
            found, revision = yield self._on_settings(api_calls.get_document(path))
            settings = {field: found[field] for field in ("capacity", "policy", "ttl") if field in found}
            yield self._on_settings(api_calls.put_document(path, settings, revision))
        # To answer this, every leader first loads the latest settings.
        yield self._on_settings(api_calls.get_document(path))

    def _on_settings(self, call: ApiCall[Any]) -> object:
        """All these calls have one routing key, so they reach one node, which has the latest settings."""
        return self._kv._driver.call(call._replace(key=CACHES + self._name.encode()), None)


class ReplicatedEntries:
    """Entries that are ordinary keys. A load first writes a second key, its *marker*, and its fill requires
    that marker. Whatever removes an entry removes its marker first, so no fill can come after it."""

    def __init__(self, kv: Client | AsyncClient, name: str, ttl_s: float | None) -> None:
        self._kv, self._ttl_s = kv, ttl_s or REPLICATED_TTL_S
        self._prefix = CACHED + f"{name}/".encode()
        self._markers = self._prefix + b"\0loading/"

    def get(self, key: str | bytes) -> Operation[Any]:
        return op.get(self._key(key))

    def put(self, key: str | bytes, value: str | bytes, ttl: Duration | None) -> Operation[Any]:
        return op.put(self._key(key), value, ttl=self._ttl_s if ttl is None else ttl)

    def mark(self, key: str | bytes, ttl_s: float | None, timeout_s: float | None) -> Steps[int]:
        """Write the marker, unless another load has done so, and return its revision."""
        put = op.put(self._marker(key), b"", ttl=max(ttl_s or self._ttl_s, MARKER_TTL_S_MIN), if_absent=True)
        try:
            return int((yield self._kv._call(put, timeout_s)).revision)
        except Conflict as conflict:
            return int(conflict.fields["current_revision"])

    def fill(self, key: str | bytes, value: bytes, ttl_s: float | None, token: int) -> ApiCall[Any]:
        marker = self._marker(key)
        compares = [when(self._key(key)).absent(), when(marker).revision.eq(token)]
        return commit(compares, [op.delete(marker), self.put(key, value, ttl_s)], [])

    def delete(self, key: str | bytes) -> Steps[bool]:
        yield self._kv._call(op.delete(self._marker(key)), None)
        return bool((yield self._kv._call(op.delete(self._key(key)), None)).deleted)

    def clear(self) -> Steps[None]:
        yield self._kv.delete_range(self._markers)
        yield self._kv.delete_range(self._prefix)

    def _key(self, key: str | bytes) -> bytes:
        return self._prefix + arguments.octets(key, "key")

    def _marker(self, key: str | bytes) -> bytes:
        """Programs of all releases must agree on this key."""
        stored = self._key(key)
        digest = hashlib.sha256(stored).hexdigest()[:32]
        return self._markers + _hash_tag_for(token_of(stored) >> MARKER_SHIFT) + digest.encode()


@cache
def _hash_tag_for(leading_bits: int) -> bytes:
    tags = (b"{%d}" % number for number in count())
    return next(tag for tag in tags if token_of(tag) >> MARKER_SHIFT == leading_bits)
