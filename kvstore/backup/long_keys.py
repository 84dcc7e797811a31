"""Warns of copied keys that are longer than the target cluster allows its clients to write."""

from collections.abc import Iterable
from contextlib import suppress

from kvstore.backup.events import OnEvent, Trouble
from kvstore.backup_format.blocks import Row
from kvstore.client import api_calls
from kvstore.client.blocking.driver import Driver
from kvstore.errors import KvError
from kvstore.reserved import ETCD_KEYS, belongs_to_queue
from kvstore.store.redis.space import NAME_AT, PREFIXES, database_of, is_named_key

SHOWN_BYTES = 40


class LongKeys:
    """It warns of the first such key, and again whenever one is twice as long."""

    def __init__(self, target: Driver, report: OnEvent) -> None:
        self._target = target
        self._report = report
        self._limit: int | None = None
        self._longest = b""
        self._warned_bytes = 0

    def check(self, rows: Iterable[Row]) -> None:
        names = (_name_of(row[0]) for row in rows if len(row[0]) > len(self._longest) and row[1] is not None)
        name = self._longest = max([self._longest, *names], key=len)
        if name and self._limit is None:
            with suppress(KvError):  # The copy deals with an outage, and the next call asks again.
                limits = self._target.call(api_calls.fetch("GET", "/v1/info"), None)["limits"]
                self._limit = limits["key_bytes_max"]
        if self._limit is not None and len(name) > max(self._limit, 2 * self._warned_bytes):
            self._warned_bytes = len(name)
            self._report(
                Trouble(
                    f"some keys are longer than the target's limits.key_bytes_max, {self._limit}, such as "
                    f"one of {len(name)} bytes that begins with {repr(name[:SHOWN_BYTES])[1:]}: they are "
                    "copied, but can only be read and deleted until you raise that limit"
                )
            )


def _name_of(key: bytes) -> bytes:
    """Returns the part of a stored key to which the limit applies."""
    if (database := database_of(key)) is not None:
        return key[len(PREFIXES[database]) + NAME_AT :] if is_named_key(key) else b""
    return b"" if belongs_to_queue(key) else key.removeprefix(ETCD_KEYS)
