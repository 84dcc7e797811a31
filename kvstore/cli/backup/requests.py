"""Backup and restore requests, for which `Client` has no methods."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvstore.client import api_calls, codec
from kvstore.client.blocking.driver import Driver
from kvstore.client.plan import ApiCall, Kind

IN_FLIGHT_MAX = 8
"""Maximum number of concurrent requests."""


def records(driver: Driver) -> Iterator[list[Any]]:
    """Yields the cluster's own records that belong in a backup, such as its users, as pages of `[key,
    value]`. They are stored in the meta shard, which has no user keys."""
    after: bytes | None = None
    while True:
        rows, after = driver.call(page("meta", after), None)
        yield [row[:2] for row in rows]
        if after is None:
            return


def page(
    shard: int | str, after: bytes | None, revision: int | None = None
) -> ApiCall[tuple[list[Any], bytes | None]]:
    def decode(reply: Any) -> tuple[list[Any], bytes | None]:
        fields = codec.document(reply)
        return fields["items"], fields["next"]

    target = codec.query(f"/v1/backup/{shard}", revision=revision, after=after)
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
