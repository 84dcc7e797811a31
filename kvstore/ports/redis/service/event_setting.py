"""Reads and writes `notify-keyspace-events`.

Each database holds a copy of the setting (`store/redis/space.py`), so changes to it are ordered with that
database's writes. A copy is replaced only by one with a higher version, so after concurrent changes all
copies agree. A change that fails halfway returns an error; `read` then reports the flags that all copies
share.
"""

from contextlib import suppress
from typing import NamedTuple

from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import KvError, OutcomeUnknown
from kvstore.ports.redis.engine.database import READ_ONLY
from kvstore.ports.redis.engine.key_events import common_flags
from kvstore.ports.redis.engine.replies import CommandError
from kvstore.ports.redis.service.error_replies import reply_for
from kvstore.service.backend import Backend
from kvstore.store import commands
from kvstore.store.kv.queries import Get
from kvstore.store.redis.space import EVENT_SETTINGS, pack_events, unpack_events
from kvstore.store.results import PRECONDITION_FAILED, require_ok


class _Copy(NamedTuple):
    version: int
    flags: bytes
    revision: int


async def read(backend: Backend, deadline: float) -> bytes:
    """Returns the flags that are set in every database's copy of `notify-keyspace-events`.

    Raises: CommandError (TRYAGAIN), if any copy cannot be read."""
    return common_flags({copy.flags for copy in await _read_all(backend, deadline)})


async def write(backend: Backend, flags: bytes, deadline: float) -> None:
    """Stores the notification flags in every database. Raises `CommandError` on a standby cluster, or if a
    database cannot be read or written; some databases may then have the new flags."""
    if backend.view.standby():
        raise CommandError(READ_ONLY)
    copies = await _read_all(backend, deadline)
    if all(copy[:2] == (copies[0].version, flags) for copy in copies):
        return
    version, router = 1 + max(copy.version for copy in copies), backend.router

    async def replace(key: bytes, copy: _Copy) -> None:
        while copy[:2] < (version, flags):
            put = commands.put(key, pack_events(version, flags), if_revision=copy.revision)
            command = commands.encode(None, [put])
            with suppress(OutcomeUnknown):  # The read below shows whether the write took effect.
                answer = await router.write(router.shard_of(key), command, False, deadline, key)
                if answer.code != PRECONDITION_FAILED:
                    require_ok(answer.first)
                    return
            copy = await _read_one(backend, key, deadline)

    try:
        await gather(spawn(replace(*each)) for each in zip(EVENT_SETTINGS, copies, strict=True))
    except KvError as error:
        advice = b"; some databases may have the new setting, so repeat the command"
        raise CommandError(reply_for(error)[1:-2] + advice) from error


async def _read_all(backend: Backend, deadline: float) -> list[_Copy]:
    try:
        return await gather(spawn(_read_one(backend, key, deadline)) for key in EVENT_SETTINGS)
    except KvError as error:
        raise CommandError(f"TRYAGAIN {error.detail}") from error


async def _read_one(backend: Backend, key: bytes, deadline: float) -> _Copy:
    router = backend.router
    item = (await router.read(router.shard_of(key), Get(key), "linearizable", deadline, key=key)).value
    return _Copy(0, b"", 0) if item is None else _Copy(*unpack_events(item.value or b""), item.revision)
