"""The schedule of the replica host's ticks. An overdue tick also reveals that the process has stalled."""

from kvstore.base.runtime.measures import Peak, Recent

BACKLOG_S = 0.1
"""A tick that is overdue by more than this indicates a stall. For the same time after a stall, incoming
frames are assumed to be the backlog from it."""


class Ticks:
    def __init__(self, tick_s: float) -> None:
        self._tick_s = tick_s
        self.count = 0
        self.delay, self.recent_delays = Peak(), Recent()
        """Seconds by which recent ticks were late."""
        self.steady_s = 0.0
        """The time of the last tick, on a clock that only adds up the delays of the ticks' timers. This clock
        may fall behind real time, but does not run ahead if the node's clock jumps."""
        self._began_at = self._due_at = self._stalled_at = self._backlog_until = 0.0

    def start(self, now: float) -> None:
        self._began_at, self._due_at = now, now + self._tick_s

    def begin(self, now: float) -> None:
        """Record how late the tick is that runs now."""
        self.steady_s, self._began_at = self.steady_at(now), now
        self.delay.note(now - self._due_at, now)
        self.recent_delays.note(now - self._due_at, now)
        if now - self._due_at > BACKLOG_S:
            self._note_stall(now)

    def plan_next(self, now: float) -> float:
        """Return the delay until the next tick. Ticks missed in a stall are dropped, because a burst of
        them would make followers start elections."""
        self._due_at = max(self._due_at + self._tick_s, now + self._tick_s / 2)
        return self._due_at - now

    def steady_at(self, now: float) -> float:
        """Convert a time between two ticks to the clock of `steady_s`. After a jump of the node's clock the
        result may be too high, so use it to start a wait, but never to decide that one is over."""
        return self.steady_s + min(now, self._due_at) - self._began_at

    def received_at(self, now: float) -> float:
        """The time at which a frame that is read `now` counts as received. After a stall of this process,
        frames may have waited in their sockets. They are dated to the start of the stall, so that a replica
        does not overestimate how up to date it is."""
        if now - self._due_at > BACKLOG_S:
            self._note_stall(now)
        return self._stalled_at if now < self._backlog_until else now

    def _note_stall(self, now: float) -> None:
        if now >= self._backlog_until:
            self._stalled_at = self._due_at - self._tick_s
        self._backlog_until = now + BACKLOG_S
