"""Makes the first pages of a scan into a cut (`node/txn/cuts.py`), without delaying any writer.

It takes the three rounds of `docs/internals/transactions.md`, but usually only the second costs anything:

1. The places that this node knows the shards to have passed, without asking.
2. The first pages. If no shard has committed a transaction across shards since then, they are the cut.
3. Otherwise each shard lists its votes and commits since then.
"""

from collections.abc import Awaitable, Callable, Mapping

from kvstore.base.runtime.promises import gather, spawn
from kvstore.errors import ShardSealed
from kvstore.node.replication.routing.router import Router
from kvstore.node.txn import cuts
from kvstore.node.txn.cuts import Part
from kvstore.store.journal import START, Place
from kvstore.store.kv.queries import Marks, RangeCommitsAnswer
from kvstore.types import ShardId

type AskCommits = Callable[[ShardId, Place], Awaitable[RangeCommitsAnswer]]


class KnownPlaces:
    """The latest place (a revision and a log index) that each shard is known to have reached, from this
    node's replicas or from its earlier scans."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self.answered: dict[ShardId, Place] = {}

    def now(self) -> dict[ShardId, Place]:
        known = dict(self.answered)
        for shard in self._router.shards():
            if (replica := self._router.local(shard)) is not None:
                meta = replica.machine.meta
                known[shard] = max(known.get(shard, START), Place(meta.revision, meta.applied))
        return known


class Search:
    """One scan's search for a cut. Create it before the first pages are asked for."""

    def __init__(self, places: KnownPlaces, ask: AskCommits) -> None:
        self._places = places
        self._ask = ask
        self._known = places.now()

    async def cut_from(self, marks: Mapping[ShardId, Marks]) -> dict[ShardId, Part] | None:
        """Given the `marks` of the first pages, return the shards that must be read again, each with its part
        of the cut. None means that the caller must read new first pages, and call again."""
        if len(marks) == 1:
            return {}
        known = self._known
        self._known = {shard: each.now for shard, each in marks.items()}
        self._places.answered.update(self._known)
        if any(known.get(shard, START) > each.now for shard, each in marks.items()):
            # A shard is behind a place that it had reached, so a recovery has replaced its history.
            return None
        if all(each.last_commit <= known.get(shard, START) for shard, each in marks.items()):
            return {}
        if not known.keys() >= marks.keys():
            return None

        async def ask(shard: ShardId) -> RangeCommitsAnswer:
            return await self._ask(shard, known[shard])

        try:
            answers = dict(zip(marks, await gather([spawn(ask(shard)) for shard in marks]), strict=True))
        except ShardSealed:
            return None
        self._known = {shard: each.now for shard, each in answers.items()}
        commits = {shard: each.commits for shard, each in answers.items() if each.commits is not None}
        if len(commits) < len(answers):
            return None
        least = {shard: each.now.revision for shard, each in marks.items()}
        parts, _ = cuts.closure(least, (), commits)
        return {shard: part for shard, part in parts.items() if part != Part(least[shard])}
