"""The leader's view of one member's log, and the flow control for that member.

    PROBE      the point where the logs diverge is unknown: send one AppendRequest, and repeat it empty
    REPLICATE  the logs match up to `match`: pipeline, within a window of messages and bytes
    SNAPSHOT   the member needs compacted entries: wait until it has installed a snapshot

A leader starts every member in PROBE. An accepted append leads to REPLICATE, a rejected one back to PROBE.
In the leader's own progress, `match` is its synced index: its unsynced entries never count.
"""

from collections import deque
from enum import Enum

from kvstore.raft.messages import SnapshotMeta
from kvstore.types import LogIndex, ReplicaId

WINDOW_BYTES_MIN = 64 << 10


class ProgressState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    __slots__ = (
        "apply_delay_s",
        "commit_sent",
        "inflight",
        "inflight_bytes",
        "is_active",
        "is_poked",
        "is_probe_sent",
        "match",
        "next",
        "offer_ticks",
        "replica",
        "round",
        "round_floor",
        "silent_ticks",
        "snapshot",
        "state",
        "window_bytes",
    )

    def __init__(self, replica: ReplicaId, next_index: int) -> None:
        self.replica = replica
        self.state = ProgressState.PROBE
        self.match = LogIndex(0)
        """The highest index that is known to match the leader's log and to be on the member's disk."""
        self.next = next_index
        """The first index of the next append."""
        self.is_probe_sent = False
        self.is_poked = False
        """Whether to send an append even if it has no entries. The reply shows whether an earlier append was
        lost."""
        self.is_active = True
        """The member replied since the last quorum check. A new member gets one period of grace."""
        self.apply_delay_s = 0.0
        """How far behind the member is in applying, by its latest reply."""
        self.round = 0
        """The highest confirmation round (see `rounds.py`) that the member has echoed in a reply in this
        term."""
        self.round_floor = 0
        """The lowest round whose replies count. Replies to earlier rounds were sent before the member's disk
        was found damaged, so what they acknowledge may be lost."""
        self.commit_sent = 0
        """The commit index that the member will know if no message is lost."""
        self.inflight: deque[tuple[int, int, int]] = deque()
        """(last index, bytes, tick of sending) of each unanswered AppendRequest with entries."""
        self.inflight_bytes = 0
        self.window_bytes = WINDOW_BYTES_MIN
        """The soft bound on `inflight_bytes`. It adapts to the link's throughput, because any excess would
        queue on the link, and delay forwarded calls and the appends of other shards."""
        self.snapshot: SnapshotMeta | None = None
        """The snapshot offered to the member. In the SNAPSHOT state it is None until the node has made
        one."""
        self.offer_ticks = 0
        """Ticks since this node was last asked to make the snapshot, or since it was last offered."""
        self.silent_ticks = 0

    def _leave_state(self) -> None:
        self.is_probe_sent = self.is_poked = False
        self.inflight.clear()
        self.inflight_bytes = 0
        self.window_bytes = WINDOW_BYTES_MIN
        self.snapshot = None
        self.offer_ticks = 0

    def become_probe(self, next_index: int) -> None:
        self._leave_state()
        self.state = ProgressState.PROBE
        self.next = max(next_index, self.match + 1)
        self.commit_sent = min(self.commit_sent, self.match)

    def become_replicate(self) -> None:
        self._leave_state()
        self.state = ProgressState.REPLICATE
        self.next = self.match + 1

    def become_snapshot(self) -> None:
        self._leave_state()
        self.state = ProgressState.SNAPSHOT

    def sent(self, last_index: int, bytes_count: int, tick: int) -> None:
        """Record an append and advance `next` optimistically. Only for the REPLICATE state."""
        self.next = last_index + 1
        self.inflight.append((last_index, bytes_count, tick))
        self.inflight_bytes += bytes_count

    def acknowledged(self, index: LogIndex, queued_before_tick: int = 0) -> None:
        """Record that the member has all entries up to `index`, and adjust `window_bytes`. An append that was
        sent before the tick `queued_before_tick` has queued too long, and shrinks the window by half of the
        append's size. Any other append may grow the window."""
        self.match = index
        if self.next <= index:
            self.next = index + 1
        inflight = self.inflight
        while inflight and inflight[0][0] <= index:
            _, bytes_count, tick = inflight.popleft()
            if tick < queued_before_tick:
                self.window_bytes = max(WINDOW_BYTES_MIN, self.window_bytes - bytes_count // 2)
            elif self.window_bytes < 2 * self.inflight_bytes:
                # Grow the window only while more than half of it is in use. Quick replies at a lower load do
                # not show that the link can carry more.
                self.window_bytes += bytes_count
            self.inflight_bytes -= bytes_count

    def forget(self, last_index: int, round_floor: int) -> None:
        """Discard all acknowledgements of a member whose disk is damaged."""
        self.match = LogIndex(0)
        self.become_probe(last_index + 1)
        self.round = 0
        self.round_floor = round_floor
        self.is_active = False
