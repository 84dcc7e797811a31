"""Follows the cluster's feature level, and raises it when every node can work at the next one.

The level stands in the meta shard, which every node follows (`follower.py`). Whoever learns of a higher one
tells all others in its heartbeats and saves it, so that a node which is cut off at its start knows it.

To raise it, every node is first asked to *pledge* the new level: to make durable that no earlier release
runs on its data directory again. Only when all have pledged is the level written. So at no moment can a
node go back to a release that cannot read what the others write from then on. If a node fails in between,
some have pledged and the level is what it was: all that is lost is their way back, and asking again goes
on.

A level may reserve prefixes of keys. It is not raised while users have keys there: the refusal names them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from kvstore.errors import NotUpgradable
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.features import LEVELS
from kvstore.node.meta.records import MetaRecords
from kvstore.node.replication.host import Host
from kvstore.node.replication.status import Status
from kvstore.runtime.promises import Promise, spawn
from kvstore.types import NodeId
from kvstore.wire.peer import StatusReply

log = logging.getLogger(__name__)

ASK_AGAIN_S = 0.1
NAMED_MAX = 20
"""Keys that a refusal names."""


class Upgrade:
    def __init__(self, host: Host, directory: DataDirectory, status: Status, records: MetaRecords) -> None:
        self._host = host
        self._features = host.features
        self._directory = directory
        self._status = status
        self._records = records
        self._is_started = False

    def start(self, level: int) -> None:
        """This node is a member, of a cluster that was at `level` when it last knew."""
        self._is_started = True
        self._features.rise(level)
        # It may have risen before, by the others' heartbeats.
        self._save_level()

    def save(self) -> None:
        """The level has risen."""
        log.info("feature level %d is in force", self._features.level)
        if self._is_started:
            self._save_level()

    def _save_level(self) -> None:
        level = self._features.level
        if level > self._directory.identity.level:
            runtime = self._host.runtime
            runtime.in_thread(lambda: self._directory.save_level(level), self._saved, lane="files")

    # ---- raising it ------------------------------------------------------------------------------

    def run(self, deadline: float) -> Promise[int]:
        """Raise the level to the highest that this node supports; the one in force then.

        Fails with NotUpgradable, which names the nodes that are too old or silent, or the keys in the way;
        with NoLeader or OutcomeUnknown if a shard does not answer. Asking again is safe."""
        return spawn(self._run(deadline))

    async def _run(self, deadline: float) -> int:
        features, runtime = self._features, self._host.runtime
        level = features.supported
        if features.level >= level:
            return features.level
        self._check(await self._status.ask_all(), level)
        await self._check_keys(level, deadline)
        mine: Promise[None] = Promise()
        self.raise_min_level(level, lambda: mine.resolve(None))
        await mine
        while True:
            statuses = await self._status.ask_all(level)
            self._check(statuses, level)
            open_nodes = [node for node, status in statuses.items() if status.pledged < level]
            if not open_nodes:
                break
            if runtime.now() + ASK_AGAIN_S > deadline:
                raise _refusal(level, {}, open_nodes)
            pause: Promise[None] = Promise()
            runtime.call_later(ASK_AGAIN_S, pause.resolve, None)
            await pause
        # Once more, now that nothing is left to wait for.
        await self._check_keys(level, deadline)
        await self._records.raise_level(level, deadline)
        features.rise(level)
        return features.level

    def _check(self, statuses: dict[NodeId, StatusReply], level: int) -> None:
        too_old = {
            node: status.release or LEVELS[0].release
            for node, status in sorted(statuses.items())
            if status.supported < level
        }
        silent = [node for node in sorted(self._host.peers) if node not in statuses]
        if too_old or silent:
            raise _refusal(level, too_old, silent)

    async def _check_keys(self, level: int, deadline: float) -> None:
        reserved = [
            prefix for each in LEVELS[self._features.level + 1 : level + 1] for prefix in each.reserved
        ]
        found = await self._records.keys_below(reserved, NAMED_MAX, deadline)
        if found:
            names = [key.decode("utf-8", "backslashreplace") for key in found]
            raise NotUpgradable(
                f"feature level {level} reserves the keys that begin with "
                f"{', '.join(prefix.decode() for prefix in reserved)}: move or delete {', '.join(names)}"
                + (" and maybe others" if len(found) == NAMED_MAX else ""),
                keys=names,
            )

    def raise_min_level(self, level: int, go_on: Callable[[], None]) -> None:
        """Before it is a member a node only pledges what it is founded at (`agreement.py`)."""
        if not self._is_started or level > self._features.supported:
            go_on()
            return

        def done(result: object, error: BaseException | None) -> None:
            self._saved(result, error)
            go_on()

        self._host.runtime.in_thread(lambda: self._directory.raise_min_level(level), done, lane="files")

    def _saved(self, _result: object, error: BaseException | None) -> None:
        if error is not None:
            log.warning("the feature level could not be saved: %s", error)


def _refusal(level: int, too_old: dict[NodeId, str], silent: list[NodeId]) -> NotUpgradable:
    reasons = [f"{node} runs release {release}" for node, release in too_old.items()]
    reasons += [f"{node} does not answer" for node in silent]
    return NotUpgradable(
        f"feature level {level} needs release {LEVELS[level].release} or later on all nodes: "
        + "; ".join(reasons),
        too_old=too_old,
        unreachable=silent,
    )
