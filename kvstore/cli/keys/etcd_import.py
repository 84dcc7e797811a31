"""The part of `kvctl import` that stores etcd's keys for the etcd port."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.cli.keys.etcd_dump import Dump, DumpedKey
from kvstore.cli.progress import Progress
from kvstore.client import codec
from kvstore.client.blocking.driver import Driver
from kvstore.client.plan import ApiCall, Kind
from kvstore.errors import InvalidArgument, TooLarge
from kvstore.rules.access.grants import printable

KEYS_AT_ONCE = 250
BYTES_AT_ONCE = 1 << 20
NAMED_MAX = 5


def store(dump: Dump, driver: Driver, progress: Progress) -> int:
    """Stores the keys that have no lease. Reports those that the store refuses, and returns their number."""
    refused = sum(_send(keys, driver, progress) for keys in _batches(dump))
    if leased := [printable(each.key) for each in dump.keys if each.lease]:
        progress.say(
            f"kvctl: left out {len(leased)} key(s) with a lease, which their programs must put again: "
            + ", ".join(leased[:NAMED_MAX] + ["..."] * (len(leased) > NAMED_MAX))
        )
    if dump.is_cut_short:
        progress.say("kvctl: etcd has more keys than the input, which was made with --limit")
    return refused


def _batches(dump: Dump) -> Iterator[list[DumpedKey]]:
    batch, batch_bytes = list[DumpedKey](), 0
    for each in dump.keys:
        if each.lease:
            continue
        if batch and (len(batch) == KEYS_AT_ONCE or batch_bytes + _size(each) > BYTES_AT_ONCE):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(each)
        batch_bytes += _size(each)
    if batch:
        yield batch


def _send(keys: list[DumpedKey], driver: Driver, progress: Progress) -> int:
    """Returns the number of refused keys. The store refuses a batch as a whole, so it is then halved."""
    body = codec.pack({"items": [(each.key, each.value or b"") for each in keys]})
    headers = (("Content-Type", codec.MSGPACK),)
    try:
        driver.call(
            ApiCall(Kind.REPEATABLE, "POST", "/v1/etcd/import", codec.content, body=body, headers=headers),
            None,
        )
    except (InvalidArgument, TooLarge) as error:
        if half := len(keys) // 2:
            return _send(keys[:half], driver, progress) + _send(keys[half:], driver, progress)
        progress.say(f"key {printable(keys[0].key)}: {error.detail}")
        return 1
    progress.add(len(keys), sum(map(_size, keys)))
    return 0


def _size(dumped: DumpedKey) -> int:
    return len(dumped.key) + len(dumped.value or b"")
