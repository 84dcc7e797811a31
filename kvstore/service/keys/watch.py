"""Opens watches: decides where each one starts, and which keys its caller may see."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from kvstore.errors import Compacted, InvalidArgument, KvError, RevisionInFuture, TooLarge
from kvstore.node.watch import Interest, positions
from kvstore.node.watch.events import Encoding, Stream
from kvstore.node.watch.lineage import inherit
from kvstore.node.watch.positions import Position, Start
from kvstore.node.watch.watcher import Watcher
from kvstore.reserved import prefix_end
from kvstore.rules.access.caller import Caller
from kvstore.service.backend import Backend
from kvstore.service.context import Context, holder_of
from kvstore.service.guard import Guard
from kvstore.service.keys.revisions import locate_in_shards, read_revisions
from kvstore.types import ShardId

KEYS_MAX: Final = 1000


class WatchPlan(NamedTuple):
    interest: Interest
    starts: dict[ShardId, Start] | None
    """The position at which to resume in each shard. None starts the watch after each shard's newest
    revision."""


def checked_keys(guard: Guard, keys: Sequence[bytes]) -> list[bytes]:
    """Return the keys of a watch, or of its snapshot, without repeats. Raises: InvalidArgument, TooLarge."""
    keys = list(dict.fromkeys(keys))
    if len(keys) > KEYS_MAX:
        detail = f"the request has {len(keys)} keys, and at most {KEYS_MAX} are allowed"
        raise TooLarge(detail, limit="watch_keys_max", max=KEYS_MAX, size=len(keys))
    for key in keys:
        if not key:
            raise InvalidArgument("the key is empty", parameter="key")
        guard.check_key(key)
    return keys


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
        self._authorize(context.caller, interest)
        if len(shards := interest.shards(self._router.shard_map)) == 1:
            context.shard = shards[0]
        resume = None if position is None else positions.unseal(position)
        # Keys in different shards make a watch of all shards. But if a split has separated them, the watch
        # has a narrow position, and stays narrow.
        if interest.keys is not None and not isinstance(resume, dict):
            is_wide = len(interest.keys) > 1 or self._router.shard_map.count == 1
            interest = Interest(None, keys=interest.keys, is_wide=is_wide)
        starts = None if resume is None else await self._locate(context, interest, resume)
        self._watches.check_room(holder_of(context))
        return WatchPlan(interest, starts)

    async def open(
        self, context: Context, plan: WatchPlan, encoding: Encoding, open_stream: Callable[[], Stream]
    ) -> Watcher:
        """Start the watch. `open_stream` is called once nothing can refuse it any more."""
        found = await read_revisions(self._router, plan.interest.shards, context.deadline)
        newest = {shard: revisions.newest for shard, revisions in found.items()}
        if plan.starts is None:
            starts = {shard: Start(positions.behind(revision)) for shard, revision in newest.items()}
        else:
            starts = inherit(plan.starts, self._router.shard_map, newest)
        ats = {shard: start.at for shard, start in starts.items()}
        ahead = {shard: start.ahead for shard, start in starts.items() if start.ahead}
        for shard, at in ats.items():
            if at > positions.behind(newest[shard]) or max(ahead.get(shard, [0])) > newest[shard]:
                detail = f"the position is ahead of shard {shard}, which is at revision {newest[shard]}"
                raise RevisionInFuture(detail, shard=shard, revision=newest[shard])
        self._backend.guard.authenticate_again(context)
        hidden = self._authorize(context.caller, plan.interest)
        self._watches.check_room(holder := holder_of(context))
        if self._backend.old_site.successor:
            raise self._backend.old_site.refusal()
        watcher = self._watches.open(
            plan.interest, encoding, ats, newest, open_stream(), hidden, holder, ahead
        )
        watcher.credentials = context.credentials
        return watcher

    def _interest_in(self, keys: Sequence[bytes]) -> Interest:
        keys = checked_keys(self._backend.guard, keys)
        by_shard: dict[ShardId, list[bytes]] = {}
        for key in keys:
            by_shard.setdefault(self._router.shard_of(key), []).append(key)
        return Interest(keys[0]) if len(keys) == 1 else Interest(None, keys=by_shard)

    async def _locate(self, context: Context, interest: Interest, position: Position) -> dict[ShardId, Start]:
        router, deadline = self._router, context.deadline
        try:
            return await locate_in_shards(
                router, interest.shards, partial(positions.locate, position), deadline
            )
        except positions.OtherShard as error:
            # The position is for other shards, possibly because a restore has moved the keys. If it is older
            # than the history here, report compaction, so that the caller lists the keys again.
            found = await read_revisions(router, interest.shards, deadline)
            if any(positions.revision_of(error.at) < each.compacted for each in found.values()):
                raise Compacted("the position is for another shard; it may predate a restore") from None
            raise

    def _authorize_open_watches(self) -> None:
        """After users or roles have changed, end the watches whose callers have lost access."""
        for watcher in list(self._watches.watchers):
            try:
                caller = self._backend.access.authenticate_locally(watcher.credentials)
                watcher.hidden = self._authorize(caller, watcher.interest)
            except KvError as refusal:
                watcher.fail(refusal)

    def _authorize(self, caller: Caller, interest: Interest) -> tuple[bytes, ...]:
        """Return the prefixes that are hidden from the caller. Raises: Unauthenticated, Denied."""
        if interest.key is None and interest.keys is None:
            return self._backend.guard.read_range(caller, interest.prefix, prefix_end(interest.prefix))
        for key in chain.from_iterable(interest.keys.values()) if interest.keys else [interest.key or b""]:
            self._backend.guard.read(caller, key)
        return ()
