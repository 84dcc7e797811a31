"""The interface by which `reverting.py` reads and writes the keys of one port: HTTP, etcd or Redis. Keys have
the names that the port's clients see."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

import msgspec

from kvstore.backup_format.undo import EtcdChange, Outcome, RedisChange, Undone
from kvstore.client import api_calls
from kvstore.client.blocking.client import Client
from kvstore.client.transport import codec
from kvstore.client.transport.plan import ApiCall, Kind
from kvstore.errors import TooLarge


class Saved(NamedTuple):
    key: bytes
    value: bytes
    content_type: str | None
    lease: str | None
    deadline_s: float | None
    """The Unix time at which the key expires, if it does."""


class Found(NamedTuple):
    """A key of the live cluster."""

    key: bytes
    digest: bytes
    revision: int
    ttl_s: float | None


class Write(NamedTuple):
    key: bytes
    revision: int | None
    """The write happens only if the key is unchanged since this `Found.revision`. None means that it must be
    absent."""
    value: bytes | None
    """None deletes the key."""
    content_type: str | None
    lease: str | None
    ttl_s: float | None


type OnSent = Callable[[int], None]
"""A callback that gets the size of each request in bytes. It may sleep to limit the rate."""


class Space(Protocol):
    def keys_in(self, records: Iterator[Saved]) -> Iterator[Saved]:
        """Turns a backup's records into the keys to restore, named as clients see them. It reads all
        `records`."""

    def digest_of(self, key: Saved) -> bytes:
        """Returns a hash that equals `Found.digest` if the live key is the same, apart from its deadline."""

    def scan(self) -> Iterator[Found]: ...

    def is_alive(self, lease: str) -> bool: ...

    def write(self, writes: list[Write], on_sent: OnSent) -> list[Outcome]: ...


def send_changes(
    client: Client, route: str, changes: Sequence[EtcdChange | RedisChange], timeout_s: float, on_sent: OnSent
) -> list[Outcome]:
    """Sends the changes, and returns the outcome of each. A retry does no harm, but reports the keys that the
    first attempt wrote as `raced`."""
    if not changes:
        return []
    body = msgspec.msgpack.encode({"changes": changes})
    headers = (("Content-Type", codec.MSGPACK), api_calls.ACCEPT_MSGPACK)
    call = ApiCall(Kind.REPEATABLE, "POST", route, codec.content, body, headers, is_long=True)
    try:
        answer = client._driver.call(call, timeout_s)
    except TooLarge:
        if not (half := len(changes) // 2):
            return ["too_large"]
        halves = changes[:half], changes[half:]
        return [it for each in halves for it in send_changes(client, route, each, timeout_s, on_sent)]
    on_sent(len(body))
    return msgspec.convert(answer, Undone).outcomes
