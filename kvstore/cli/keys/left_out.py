"""Finds the data that `kvctl export` does not write as JSON lines."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvstore.client.transport import codec
from kvstore.errors import KvError
from kvstore.reserved import ETCD, ETCD_KEYS, QUEUES, REDIS

if TYPE_CHECKING:
    from kvstore.client.blocking.client import Client


def notes(client: Client, prefix: bytes) -> Iterator[str]:
    """Yields a sentence for each kind of data that the prefix covers and the export lacks."""
    # The user may expect queues in the export if the prefix matches either their stored keys, or their names,
    # as the prefix of a client's namespace does.
    names = b"" if _overlap(prefix, QUEUES) else prefix
    if _lists_any(client, codec.query("/v1/queues", prefix=names), "queues"):
        yield "queues are not exported; `kvctl backup create` saves their items"
    if _lists_any(client, codec.query("/v1/schedules", prefix=names), "schedules"):
        yield "schedules are not exported; their workers create them again when they start"
    hides_etcd = ETCD.startswith(prefix) and prefix != ETCD
    if hides_etcd and _lists_any(client, codec.query("/v1/kv", prefix=ETCD_KEYS, limit=1)):
        yield "the etcd port's keys are not exported; `etcdctl get --prefix '' -w json` writes them"
    for number in range(16) if _overlap(prefix, REDIS) else ():
        if _lists_any(client, f"/v1/redis/{number}/keys"):
            command = f"kvctl export --to redis://HOST/{number}"
            yield f"database {number} of the Redis port is not exported; `{command}` copies it"


def _overlap(prefix: bytes, other: bytes) -> bool:
    return other.startswith(prefix[: len(other)])


def _lists_any(client: Client, path: str, field: str = "items") -> bool:
    """Whether the listing at `path` has any entry. A listing that is denied or fails counts as empty."""
    try:
        page = client.fetch("GET", path)
    except KvError:
        return False
    return bool(page[field] or page.get("next"))
