"""Deletes the keys of ended leases in the shards that are registered for them.

A lease is stored in one shard, its *home*. A *generation* is one life of a lease id. The home registers each
shard that may have keys of a generation; `HOME_SHARD` stands for the home itself. If a registered shard has
split, the keys may be in any of its descendants, so it is done only when all of them are.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from kvstore.base.runtime.promises import settled, spawn
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import KvError, ShardSealed
from kvstore.node.replication.calls import Answer
from kvstore.node.replication.routing.descendants import holders_of
from kvstore.node.replication.routing.router import Router
from kvstore.placement import ShardMap
from kvstore.store import commands
from kvstore.store.format.keys import HOME_SHARD
from kvstore.store.leases.ops import Ended, EndedGeneration, ShardDone
from kvstore.types import ShardId

DEADLINE_S: Final = 2.0
REPORT_S: Final = 0.5
"""For this long `DoneReports` collects what it tells a home."""

type Registration = tuple[int, int]
"""A generation, and a shard that is registered for it."""


class Deletion(NamedTuple):
    deleted: int
    done: list[Registration]
    """Those that have no keys left. The home keeps them until `report_done`."""
    unreachable: list[ShardId]


def shards_with_keys(shard_map: ShardMap, home: ShardId, registered: Iterable[ShardId]) -> list[ShardId]:
    """Returns the living shards that these registrations stand for, each once."""
    named = (home if shard == HOME_SHARD else shard for shard in registered)
    return list(dict.fromkeys(holder for shard in named for holder in holders_of(shard_map, shard)))


async def delete_keys(
    router: Router,
    home: ShardId,
    registered: ShardId,
    generations: list[EndedGeneration],
    limit: int,
    deadline: float,
    skipped: Collection[ShardId] = (),
) -> Deletion:
    """Deletes up to `limit` keys in each shard that a registration stands for, except those in `skipped`.
    What fails is left for the next call."""
    shards = shards_with_keys(router.shard_map, home, [registered])
    asked = [shard for shard in shards if shard not in skipped]
    command = commands.encode(None, [Ended(generations, limit)])
    answers = await settled([router.write(shard, command, True, deadline) for shard in asked])
    results = [each.result_of(Ended) for each in answers if isinstance(each, Answer)]
    done = [
        (generation, int(registered))
        for number, (_, generation, _) in enumerate(generations)
        if _is_done([result.finished[number] for result in results], len(shards))
    ]
    unreachable = [
        shard
        for shard, each in zip(asked, answers, strict=True)
        if not isinstance(each, Answer | ShardSealed)
    ]
    return Deletion(sum(result.deleted for result in results), done, unreachable)


async def report_done(router: Router, home: ShardId, done: list[Registration], deadline: float) -> int:
    """Lets `home` forget these registrations. Returns their number, or 0 if that fails."""
    try:
        # This must not follow a split. Both children of `home` issue the same generations, and each lease is
        # in only one of them. The leader of that child repeats the deletion.
        if done:
            await router.write(home, commands.encode(None, [ShardDone(done)]), True, deadline)
    except KvError:
        return 0
    return len(done)


class DoneReports:
    """No revoke waits for its report, so many share one log entry. If that is lost, the home's leader repeats
    the deletions (`ends.py`)."""

    def __init__(self, router: Router, runtime: Runtime) -> None:
        self._router = router
        self._runtime = runtime
        self._unreported: dict[ShardId, list[Registration]] = {}

    def add(self, home: ShardId, done: list[Registration]) -> None:
        if home not in self._unreported:
            self._runtime.call_later(REPORT_S, self._send, home)
        self._unreported.setdefault(home, []).extend(done)

    def _send(self, home: ShardId) -> None:
        spawn(report_done(self._router, home, self._unreported.pop(home), self._runtime.now() + DEADLINE_S))


def _is_done(finished: list[bool], shard_count: int) -> bool:
    """Whether every shard has answered, and has no keys of the generation left."""
    return sum(finished) == shard_count
