"""Opens watches: decides where each one starts, and which keys its caller may see."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from kvstore.access.caller import Caller
from kvstore.errors import Compacted, InvalidArgument, KvError, RevisionInFuture, TooLarge
from kvstore.node.watch import Interest, positions
from kvstore.node.watch.events import Encoding, Stream
from kvstore.node.watch.positions import At
from kvstore.node.watch.watcher import Watcher
from kvstore.placement import hash_tag
from kvstore.reserved import prefix_end
from kvstore.runtime.promises import gather
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.kv.queries import Revisions
from kvstore.types import ShardId

KEYS_MAX: Final = 1000


class WatchPlan(NamedTuple):
    interest: Interest
    shards: list[ShardId]
    starts: dict[ShardId, At] | None
    """The position at which to resume in each shard. None starts the watch after each shard's newest
    revision."""


class Watching:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._router = backend.router
        self._watches = backend.watches
        backend.access.on_change.append(self._authorize_open_watches)

    async def plan(
        self, context: Context, keys: Sequence[bytes], prefix: bytes, position: str | None
    ) -> WatchPlan:
        """Check a watch of `keys`, or of `prefix` if there are no keys. `position` is where it resumes."""
        interest = self._interest_in(keys) if keys else Interest(None, prefix)
        _authorize(context.caller, interest)
        shards = self._shards_of(interest)
        if len(shards) == 1:
            context.shard = shards[0]
        try:
            starts = None if position is None else positions.unseal(position, self._router.shards(), shards)
        except positions.OtherShard as error:
            # The position is for another shard, possibly because a restore has moved the key. If it is older
            # than this shard's history, report compaction, so that the caller lists the keys again.
            [revisions] = await self._revisions(context, shards[:1])
            if positions.revision_of(error.at) < revisions.compacted:
                raise Compacted("the position is for another shard; it may predate a restore") from None
            raise
        self._watches.check_room()
        return WatchPlan(interest, shards, starts)

    async def open(
        self, context: Context, plan: WatchPlan, encoding: Encoding, open_stream: Callable[[], Stream]
    ) -> Watcher:
        """Start the watch. `open_stream` is called once nothing can refuse it any more."""
        found = await self._revisions(context, plan.shards)
        newest = {shard: revisions.newest for shard, revisions in zip(plan.shards, found, strict=True)}
        starts = plan.starts or {shard: positions.behind(revision) for shard, revision in newest.items()}
        for shard, at in starts.items():
            if at > positions.behind(newest[shard]):
                detail = f"the position is ahead of shard {shard}, which is at revision {newest[shard]}"
                raise RevisionInFuture(detail, shard=shard, revision=newest[shard])
        self._backend.guard.authenticate_again(context)
        hidden = _authorize(context.caller, plan.interest)
        self._watches.check_room()
        watcher = self._watches.open(plan.interest, encoding, starts, newest, open_stream(), hidden)
        watcher.credentials = context.credentials
        return watcher

    def _interest_in(self, keys: Sequence[bytes]) -> Interest:
        keys = list(dict.fromkeys(keys))
        if len(keys) > KEYS_MAX:
            detail = f"the watch has {len(keys)} keys, and at most {KEYS_MAX} are allowed"
            raise TooLarge(detail, limit="watch_keys_max", max=KEYS_MAX, size=len(keys))
        by_shard: dict[ShardId, list[bytes]] = {}
        for key in keys:
            if not key:
                raise InvalidArgument("the key is empty", parameter="key")
            self._backend.guard.check_key(key)
            by_shard.setdefault(self._router.shard_of(key), []).append(key)
        return Interest(keys[0]) if len(keys) == 1 else Interest(None, keys=by_shard)

    def _shards_of(self, interest: Interest) -> list[ShardId]:
        """Return the shards to watch: one if it holds all the keys, and otherwise all shards, because a
        watch's position cannot describe any other subset."""
        if interest.keys is not None and len(interest.keys) == 1:
            return list(interest.keys)
        if interest.key is not None:
            return [self._router.shard_of(interest.key)]
        if hash_tag(interest.prefix) != interest.prefix:
            return [self._router.shard_of(interest.prefix)]
        return list(self._router.shards())

    async def _revisions(self, context: Context, shards: list[ShardId]) -> list[Revisions]:
        deadline = context.deadline
        reads = [self._router.read(shard, ("revision",), "linearizable", deadline) for shard in shards]
        return [Revisions(*answer.value) for answer in await gather(reads)]

    def _authorize_open_watches(self) -> None:
        """After users or roles have changed, end the watches whose callers have lost access."""
        for watcher in list(self._watches.watchers):
            try:
                caller = self._backend.access.authenticate_locally(watcher.credentials)
                watcher.hidden = _authorize(caller, watcher.interest)
            except KvError as refusal:
                watcher.fail(refusal)


def _authorize(caller: Caller, interest: Interest) -> tuple[bytes, ...]:
    """Return the prefixes of the keys that are hidden from the caller. Raises: Unauthenticated, Denied."""
    if interest.key is None and interest.keys is None:
        return caller.read_range(interest.prefix, prefix_end(interest.prefix))
    for key in chain.from_iterable(interest.keys.values()) if interest.keys else [interest.key or b""]:
        caller.read(key)
    return ()
