"""Runs a maintenance task: ops that a leader proposes to its shards by itself, one at a time."""

from collections.abc import Callable
from typing import Final

from kvstore.base.runtime.promises import Promise, sleep
from kvstore.base.runtime.turns import run_job
from kvstore.errors import Fatal, KvError
from kvstore.node.replication.calls import Answer, pinned_call
from kvstore.node.replication.host import Host
from kvstore.node.replication.replica import Replica
from kvstore.store import commands
from kvstore.types import META_SHARD

REST_S: Final = 0.02
"""The pause after each op, which leaves time for other writes."""
RETRY_S: Final = 1.0
WRITE_S: Final = 5.0


class MaintenanceTask:
    """`next_op` returns what is due in a data shard that this node leads, if anything. It may raise Fatal if
    the tablet is damaged."""

    def __init__(self, host: Host, next_op: Callable[[Replica], commands.Op | None]) -> None:
        self._host = host
        self._next_op = next_op
        self.is_running = False

    def start(self) -> None:
        """Gives the shards turns, until none has work left. One whose op fails waits for the next start."""
        if not self.is_running and any(map(self._due_op, self._host.replicas.values())):
            self.is_running = True
            run_job(self._host.runtime, self._run)

    async def _run(self) -> None:
        host, failed = self._host, set[Replica]()
        has_more = True
        while has_more:
            has_more = False
            for replica in list(host.replicas.values()):
                if replica not in failed and (op := self._due_op(replica)):
                    has_more = True
                    if not await self._propose(replica, op):
                        failed.add(replica)
                    await sleep(host.runtime, RETRY_S if replica in failed else REST_S)
        self.is_running = False

    def _due_op(self, replica: Replica) -> commands.Op | None:
        host = self._host
        if replica.led_term is None or replica.shard == META_SHARD:
            return None
        if host.is_stopped or host.replicas.get(replica.shard) is not replica or replica.machine.seal:
            return None
        try:
            return self._next_op(replica)
        except Fatal as error:
            replica.read_failed(error)
            host.mark_dirty(replica)
            return None

    async def _propose(self, replica: Replica, op: commands.Op) -> bool:
        promise: Promise[Answer] = Promise()
        command, deadline = commands.encode(None, [op]), self._host.runtime.now() + WRITE_S
        self._host.propose(replica, pinned_call(replica.shard, command, deadline, promise.settle))
        try:
            await promise
        except KvError:
            return False
        return True
