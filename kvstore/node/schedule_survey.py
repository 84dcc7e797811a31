"""What a node cannot know alone about schedules: the date, and whether a program still declares one.

It asks the other nodes for both. Below the feature level of that request, it has only its own clock.
"""

from collections import OrderedDict
from collections.abc import Sequence
from hashlib import blake2b
from statistics import median_low
from typing import TYPE_CHECKING, Final

from kvstore import levels
from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import Unavailable
from kvstore.node.telemetry.surveys import PeerSurvey
from kvstore.types import machine_of
from kvstore.wire.schedule_messages import ScheduleReply, ScheduleRequest

if TYPE_CHECKING:
    from kvstore.node.replication.host import Host

WAIT_S: Final = 1.0
AGREEING_S: Final = 2.0
"""A clock this close to the median is right. Replies are up to `WAIT_S` old, so the median is less exact."""
DATED_S: Final = 5.0
"""How long a survey of the clocks is used."""
DECLARED_S: Final = 20.0
"""How long a declaration shows that its program runs. Clients repeat theirs every 10 s."""
DECLARED_MAX: Final = 100_000
"""How many schedules a node remembers. Beyond that, it forgets the oldest declaration."""


class ScheduleSurvey:
    def __init__(self, host: Host) -> None:
        self._host, self._runtime = host, host.runtime
        self._survey = PeerSurvey(host, ScheduleRequest, ScheduleReply, self._report)
        self._started_at = self._dated_at = host.runtime.now()
        self._offset_s: Promise[float] | None = None
        """The median of the wall clocks, minus this node's monotonic clock."""
        self._declared_at: OrderedDict[bytes, float] = OrderedDict()

    @property
    def is_possible(self) -> bool:
        return self._host.features.has(levels.SCHEDULE_SURVEYS)

    async def wall_s(self) -> float:
        """The Unix time by the median of the machines' clocks. Of two, the earlier one counts, so that no job
        runs early. Raises: Unavailable."""
        runtime = self._runtime
        if not self.is_possible or not self._reaches_another_machine:
            return runtime.wall_s()
        if self._offset_s is None or self._offset_s.error or runtime.now() - self._dated_at > DATED_S:
            self._dated_at, self._offset_s = runtime.now(), spawn(self._measure_offset_s())
        median_s, own_s = await self._offset_s + runtime.now(), runtime.wall_s()
        return own_s if abs(own_s - median_s) <= AGREEING_S else median_s

    @property
    def _reaches_another_machine(self) -> bool:
        host = self._host
        return any(
            machine_of(node) != machine_of(host.me) and host.frames.reaches(node) for node in host.peers
        )

    async def _measure_offset_s(self) -> float:
        replies = await self._survey.ask_all(ScheduleRequest(0), WAIT_S)
        clocks_ms = {machine_of(node): reply.wall_ms for node, reply in sorted(replies.items()) if reply}
        if len(clocks_ms) == 1:
            raise Unavailable("no other node has confirmed this node's date", retry_after=1)
        return median_low(clocks_ms.values()) / 1000 - self._runtime.now()

    def note_declared(self, key: bytes) -> None:
        declared_at, digest, now = self._declared_at, _digest(key), self._runtime.now()
        declared_at[digest] = now
        declared_at.move_to_end(digest)
        while len(declared_at) > DECLARED_MAX or next(iter(declared_at.values())) < now - DECLARED_S:
            declared_at.popitem(last=False)

    async def declared(self, keys: Sequence[bytes]) -> set[bytes]:
        """The keys of those schedules that were recently declared at any node. Needs `is_possible`."""
        by_digest = {_digest(key): key for key in keys}
        replies = await self._survey.ask_all(ScheduleRequest(0, tuple(by_digest)), WAIT_S)
        found = {digest for reply in replies.values() if reply for digest in reply.declared}
        return {key for digest, key in by_digest.items() if digest in found}

    def _report(self, asked: ScheduleRequest) -> ScheduleReply:
        """A node that has just started cannot know what was declared before, and so assumes that all were."""
        since = self._runtime.now() - DECLARED_S
        declared = (each for each in asked.digests if self._declared_at.get(each, self._started_at) >= since)
        return ScheduleReply(asked.id, max(0, int(self._runtime.wall_s() * 1000)), tuple(declared))


def _digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=8).digest()
