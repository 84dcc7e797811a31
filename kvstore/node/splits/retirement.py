"""Destroys this node's replicas of retired shards, once it is sure that their keys exist elsewhere.

The meta shard says that a shard is retired. But a node may learn that long afterwards, when the children have
lost all their replicas, or were recovered from an older copy. So unless this node hosts the children, it
first queries them. While a child does not answer, the parent's replica stays, so that a recovery can use it.
If a child has been recovered since the split, the parent's replica is put aside for the operator."""

import re
from typing import Final

from kvstore.base.runtime.promises import gather
from kvstore.base.runtime.turns import detach
from kvstore.errors import KvError
from kvstore.node.moves.hosting import Hosting
from kvstore.node.repair.lineage import supersedes
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.store.restore.queries import FindRestore
from kvstore.wal import Key

ANSWER_S: Final = 2.0
_RECOVERY_ID: Final = re.compile(rb".+/(\d+)")
"""Matches the id of a shard's last recovery. The group is the incarnation of the replica that the recovery
created."""


class Retirement:
    def __init__(self, host: Host, router: Router, hosting: Hosting) -> None:
        self._host = host
        self._router = router
        self._hosting = hosting
        self._asking: set[Key] = set()

    def retire_below(self, count: int) -> None:
        """Begin to destroy the replicas of the first `count` shards. Call this again from time to time."""
        for key in self._hosting.held():
            if key[0] >= count or key in self._asking:
                continue
            if self._has_children_here(key):
                self._hosting.destroy(key)
            else:
                self._asking.add(key)
                detach(self._retire(key))

    def _has_children_here(self, key: Key) -> bool:
        """Whether the replica is sealed, and this node hosts the children that were created from it."""
        replicas = self._host.replicas
        children = [replicas.get(each) for each in self._router.shard_map.descendants_of(key[0])]
        parent = replicas.get(key[0])
        return (
            parent is not None
            and parent.machine.seal is not None
            and all(each is not None and each.incarnation == key[1] for each in children)
        )

    async def _retire(self, key: Key) -> None:
        router, deadline = self._router, self._host.runtime.now() + ANSWER_S
        children = router.shard_map.descendants_of(key[0])
        try:
            answers = await gather(
                [router.read(each, FindRestore(), "linearizable", deadline) for each in children]
            )
        except KvError:
            return
        finally:
            self._asking.discard(key)
        ids = (_RECOVERY_ID.fullmatch(answer.value.restore_id) for answer in answers)
        recoveries = [int(each[1]) if each else 0 for each in ids]
        if not self._host.is_stopped:
            was_recovered = any(supersedes(each, key[1]) or supersedes(key[1], each) for each in recoveries)
            self._hosting.destroy(key, puts_aside=was_recovered)
