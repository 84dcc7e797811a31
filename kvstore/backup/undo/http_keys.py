"""Reads and writes the keys of the HTTP API for an undo. It implements `space.Space`."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Any

import msgspec

from kvstore.backup.requests import TTL_MS_MIN
from kvstore.backup.revoked_tokens import is_revoked
from kvstore.backup.undo.space import Found, OnSent, Saved, Write
from kvstore.backup_format.undo import Outcome
from kvstore.client import op
from kvstore.client.blocking.client import Client
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.errors import Conflict, KeyNotFound, LeaseNotFound, QuotaExceeded, TooLarge
from kvstore.reserved import PROTECTED


@dataclass
class HttpKeys:
    client: Client
    prefix: bytes
    timeout_s: float
    on_left_out: Callable[[str, bytes], None]
    """Gets the reason and the key."""

    def keys_in(self, records: Iterator[Saved]) -> Iterator[Saved]:
        for record in records:
            if record.key.startswith(PROTECTED):
                self.on_left_out("reserved", record.key)
            elif is_revoked(self.client, record.key, self.timeout_s):
                self.on_left_out("revoked", record.key)
            else:
                yield record

    def digest_of(self, key: Saved) -> bytes:
        return digest(key)

    def scan(self) -> Iterator[Found]:
        for item in self.client.scan(prefix=self.prefix, with_ttl=True, timeout=self.timeout_s):
            if not item.key.startswith(PROTECTED):
                yield Found(item.key, digest(item), item.revision, item.ttl_s)

    def is_alive(self, lease: str) -> bool:
        try:
            self.client.lease_info(lease, timeout=self.timeout_s)
        except LeaseNotFound:
            return False
        return True

    def write(self, writes: list[Write], on_sent: OnSent) -> list[Outcome]:
        operations = {it.key: _operation(it) for it in writes if self._allows(_ttl_s_of(it))}
        with self.client.batch(check=False, timeout=self.timeout_s) as batch:
            for operation in operations.values():
                batch.add(operation)
        on_sent(sum(each.bytes_count for each in operations.values()))
        outcomes = {key: _outcome_of(each.pending.error) for key, each in operations.items()}
        return [outcomes.get(it.key, "too_large") for it in writes]

    def _allows(self, ttl_s: float | None) -> bool:
        """Whether the time to live is within the cluster's limits. A put with a time to live outside the
        limits would make its whole batch fail."""
        return ttl_s is None or self._limits["ttl_ms_min"] <= ttl_s * 1000 <= self._limits["ttl_ms_max"]

    @cached_property
    def _limits(self) -> dict[str, int]:
        return dict(self.client.fetch("GET", "/v1/info", timeout=self.timeout_s)["limits"])


def digest(item: Saved | Item) -> bytes:
    return sha256(msgspec.msgpack.encode([item.value, item.content_type, item.lease])).digest()


def _ttl_s_of(write: Write) -> float | None:
    return None if write.ttl_s is None else max(write.ttl_s, TTL_MS_MIN / 1000)


def _operation(write: Write) -> Operation[Any]:
    if write.value is None:
        return op.delete(write.key, if_revision=write.revision)
    return op.put(
        write.key,
        write.value,
        ttl=_ttl_s_of(write),
        lease=write.lease,
        content_type=write.content_type,
        if_revision=write.revision,
        if_absent=write.revision is None,
    )


def _outcome_of(error: BaseException | None) -> Outcome:
    match error:
        case None:
            return "written"
        case Conflict() | KeyNotFound():
            return "raced"
        case LeaseNotFound():
            return "lease_ended"
        case TooLarge():
            return "too_large"
        case QuotaExceeded():
            return "over_quota"
    raise error
