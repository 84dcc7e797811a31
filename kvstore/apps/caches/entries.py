"""The requests of the two kinds of shared caches.

A *fill* stores a value that was loaded after a miss. It must fail if the entry has been deleted since the
load began, because the value may be older than the change that caused the delete.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.apps.caches.markers import Markers
from kvstore.client import api_calls, arguments, cached, op
from kvstore.client.op import Operation
from kvstore.client.steps import Runner, Steps
from kvstore.client.transport.plan import ApiCall
from kvstore.errors import Conflict
from kvstore.reserved import CACHED, CACHES, MARKERS

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client
    from kvstore.client.arguments import Duration

REPLICATED_TTL_S: Final = 600.0


class MemoryEntries:
    """Entries in the memory of the nodes. A miss comes with a token for the fill."""

    def __init__(self, kv: Client | AsyncClient, name: str, ttl_s: float | None) -> None:
        self._kv, self._name, self.ttl_s = kv, name, ttl_s

    def get(self, key: str | bytes) -> Operation[Any]:
        return cached.get(self._name, key)

    def put(self, key: str | bytes, value: str | bytes, ttl: Duration | None) -> Operation[Any]:
        return cached.put(self._name, key, value, self.ttl_s if ttl is None else ttl)

    def fill(self, key: str | bytes, value: bytes, ttl_s: float | None, token: str) -> Operation[Any]:
        return cached.put(self._name, key, value, ttl_s or self.ttl_s, if_absent=True, fill_token=token)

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
    """Entries that are ordinary keys. Their loads have markers."""

    def __init__(self, kv: Client | AsyncClient, name: str, ttl_s: float | None, runner: Runner) -> None:
        self._kv, self.ttl_s = kv, ttl_s or REPLICATED_TTL_S
        self._prefix = CACHED + f"{name}/".encode()
        self.markers = Markers(kv, MARKERS + f"{name}/".encode(), runner)

    def get(self, key: str | bytes) -> Operation[Any]:
        return op.get(self.key_of(key))

    def put(self, key: str | bytes, value: str | bytes, ttl: Duration | None) -> Operation[Any]:
        return op.put(self.key_of(key), value, ttl=self.ttl_s if ttl is None else ttl)

    def delete(self, key: str | bytes) -> Steps[bool]:
        yield from self.markers.delete(self.key_of(key))
        return bool((yield self._kv._call(op.delete(self.key_of(key)), None)).deleted)

    def clear(self) -> Steps[None]:
        yield from self.markers.clear()
        yield self._kv.delete_range(self._prefix)

    def key_of(self, key: str | bytes) -> bytes:
        return self._prefix + arguments.octets(key, "key")
