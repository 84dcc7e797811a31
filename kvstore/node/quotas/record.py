"""The meta shard's record `quotas`: a JSON object with a `Quota` for each name."""

import re
from collections.abc import Mapping
from typing import Annotated, Final

import msgspec

from kvstore.errors import InvalidArgument, TooLarge
from kvstore.reserved import ETCD_KEYS, RESERVED
from kvstore.rules.access.grants import REDIS_DATABASES
from kvstore.store.queues.layout import Layout, items_of_queues
from kvstore.store.redis.space import prefix_of

QUOTAS_MAX: Final = 64
NAME_CHARS_MAX: Final = 64
PREFIX_CHARS_MAX: Final = 256
_NAME: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{NAME_CHARS_MAX - 1}}}")
type _Limit = Annotated[int, msgspec.Meta(ge=0, le=1 << 60)]


class Quota(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A quota covers exactly one of these: a `prefix` of ordinary keys, a prefix of `etcd`'s keys, a `redis`
    database, the items and schedules of a `queue`, or those of all queues whose names begin with
    `queue_prefix`. It needs at least one of the two limits."""

    prefix: Annotated[str, msgspec.Meta(max_length=PREFIX_CHARS_MAX)] | None = None
    etcd: Annotated[str, msgspec.Meta(max_length=PREFIX_CHARS_MAX)] | None = None
    redis: Annotated[int, msgspec.Meta(ge=0, lt=REDIS_DATABASES)] | None = None
    queue: Annotated[str, msgspec.Meta(max_length=PREFIX_CHARS_MAX)] | None = None
    queue_prefix: Annotated[str, msgspec.Meta(max_length=PREFIX_CHARS_MAX)] | None = None
    max_bytes: _Limit | None = None
    max_keys: _Limit | None = None

    def stored_prefix(self) -> bytes:
        if self.queue is not None:
            return Layout(self.queue.encode()).items
        if self.queue_prefix is not None:
            return items_of_queues(self.queue_prefix.encode())
        if self.redis is not None:
            return prefix_of(self.redis)
        return (self.prefix or "").encode() if self.etcd is None else ETCD_KEYS + self.etcd.encode()


_decode = msgspec.json.Decoder(dict[str, Quota]).decode


def decode(record: bytes | None) -> dict[str, Quota]:
    return _decode(record) if record else {}


def encode(quotas: Mapping[str, Quota]) -> bytes:
    return msgspec.json.encode(dict(sorted(quotas.items())))


def with_quota(quotas: Mapping[str, Quota], name: str, quota: Quota) -> dict[str, Quota]:
    """Adds or replaces a quota. Raises: InvalidArgument, TooLarge."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"a quota's name is a letter or digit and up to {NAME_CHARS_MAX - 1} more of A-Z a-z 0-9 . _ -"
        )
    if [quota.prefix, quota.etcd, quota.redis, quota.queue, quota.queue_prefix].count(None) != 4:
        raise InvalidArgument("a quota needs exactly one of prefix, etcd, redis, queue and queue_prefix")
    if quota.max_bytes is None and quota.max_keys is None:
        raise InvalidArgument("a quota needs max_bytes, max_keys or both")
    if quota.prefix == "":
        raise InvalidArgument(
            "the prefix of a quota must not be empty, because it would cover the reserved keys too: "
            "set a quota for each top-level prefix"
        )
    if quota.queue == "":
        raise InvalidArgument("the name of a quota's queue must not be empty")
    prefix = quota.stored_prefix()
    for reserved, owner in RESERVED.items() if quota.prefix else ():
        if owner.is_protected and (prefix.startswith(reserved) or reserved.startswith(prefix)):
            raise InvalidArgument(f"the prefix of a quota must not overlap the reserved {reserved.decode()}")
    for other, each in quotas.items():
        if other != name and each.stored_prefix() == prefix:
            raise InvalidArgument(f"the quota {other} covers these keys already: change or remove it")
    if name not in quotas and len(quotas) >= QUOTAS_MAX:
        raise TooLarge(f"a cluster has at most {QUOTAS_MAX} quotas", limit="quotas", max=QUOTAS_MAX)
    return {**quotas, name: quota}
