"""Backup and restore requests, for which `Client` has no methods."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvstore.client import api_calls, codec
from kvstore.client.blocking.driver import Driver
from kvstore.client.plan import ApiCall, Kind
from kvstore.reserved import ETCD, REDIS, RESERVED

IN_FLIGHT_MAX = 8
"""Maximum number of concurrent requests."""


def has_etcd(cluster: dict[str, Any]) -> bool:
    """Whether the feature level in this answer of `/v1/cluster` has etcd's keys and backup format 2."""
    return bool(cluster.get("feature_level", 0) >= RESERVED[ETCD].level)


def records(driver: Driver) -> Iterator[list[Any]]:
    """Yields the cluster's own records that belong in a backup, such as its users, as pages of `[key,
    value]`. They are stored in the meta shard, which has no user keys."""
    after: bytes | None = None
    while True:
        rows, after = driver.call(page("meta", after), None)
        yield [row[:2] for row in rows]
        if after is None:
            return


def redis_records(driver: Driver) -> Iterator[list[Any]]:
    """Yields the present records of Redis' databases as `[key, value, content type]`. No scan shows them."""
    for shard in driver.call(api_calls.fetch("POST", "/v1/backup?format=2"), None)["shards"]:
        after: bytes | None = REDIS
        while after is not None and after.startswith(REDIS):
            rows, after = driver.call(page(shard["id"], after, shard["revision"], 2), None)
            yield from (row[:3] for row in rows if row[0].startswith(REDIS))


def page(
    shard: int | str, after: bytes | None, revision: int | None = None, backup_format: int = 1
) -> ApiCall[tuple[list[Any], bytes | None]]:
    def decode(reply: Any) -> tuple[list[Any], bytes | None]:
        fields = codec.document(reply)
        return fields["items"], fields["next"]

    # Older nodes do not know the parameter.
    named_format = None if backup_format == 1 else backup_format
    target = codec.query(f"/v1/backup/{shard}", revision=revision, after=after, format=named_format)
    return ApiCall(Kind.READ, "GET", target, decode, headers=(api_calls.ACCEPT_MSGPACK,), is_anywhere=True)


def restore_step(step: str, **fields: Any) -> ApiCall[Any]:
    return ApiCall(
        Kind.REPEATABLE,
        "POST",
        "/v1/restore",
        codec.content,
        body=codec.pack({"step": step, **fields}),
        headers=(("Content-Type", codec.MSGPACK), api_calls.ACCEPT_MSGPACK),
        is_long=True,
    )
