"""One replica's copy of the *shard clock*, the time by which a shard's keys and leases expire.

The leader writes the clock into every entry, and followers track it so that they can continue it when they
lead. `shard_clocks.py` sends and logs the values. `led_term` is the term in which the replica leads, or None.
"""

from kvstore.raft import Core
from kvstore.store import commands
from kvstore.store.machine import Machine
from kvstore.types import Term

FOLLOWED_PACE = 940
"""Milliseconds per second by which a follower advances the shard clock. The missing 6 % allow for two
hardware clocks that are each off by 3 %. A follower that ran ahead would expire leases early once it leads.
"""


class ReplicaClock:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._base_ms = 0.0
        self._base_at = 0.0
        """The clock was `_base_ms` at the local time `_base_at`. `read_ms` extrapolates from there."""
        self._term = Term(0)
        """The term of the leader that the value comes from."""
        self.stamped_term = Term(0)
        """The term of the latest applied entry that carries a clock value. The replica keeps it current."""

    def read_ms(self, led_term: Term | None, now: float) -> float:
        pace = 1000 if self._term == led_term else FOLLOWED_PACE
        return self._base_ms + (now - self._base_at) * pace

    def start(self, clock_ms: int, now: float) -> None:
        self._base_ms, self._base_at = clock_ms, now
        self._term = self.stamped_term = self._core.log.last_term

    def restore(self, clock_ms: int, led_term: Term | None, now: float) -> None:
        """Advance the clock to a value that this node logged before its restart."""
        if clock_ms > int(self.read_ms(led_term, now)):
            self._base_ms, self._base_at = clock_ms, now

    def follow(self, clock_ms: int, term: Term, now: float) -> None:
        """Adopt the clock of the leader of `term`, even if it is lower than ours: hardware clocks drift."""
        if term >= max(self._term, self._core.term):
            self._set(clock_ms, term, now)

    def run(self, machine: Machine, led_term: Term | None, now: float) -> None:
        """Update the clock from newer values seen in votes and entries, and pass it to the Raft core, which
        includes it in its votes. A leader adopts others' values only once, on election. After that it has set
        deadlines by its own clock, which therefore must not jump."""
        core = self._core
        if led_term is None or self._term != led_term:
            if (core.clock_term, core.clock_ms) > (self._term, int(self.read_ms(led_term, now))):
                self._set(core.clock_ms, core.clock_term, now)
            if self.stamped_term > self._term:
                self._set(machine.clock_ms, self.stamped_term, now)
        if led_term is not None and self._term != led_term:
            newest = core.log.newest_normal(machine.applied, core.last_index)
            if newest is not None and self._term < newest.term < led_term:
                self._set(commands.clock_of(newest.payload), newest.term, now)
            self._rebase(machine.clock_ms, led_term, now)
            self._term = led_term
        self._rebase(machine.clock_ms, led_term, now)
        core.clock_ms, core.clock_term = int(self._base_ms), self._term

    def _set(self, clock_ms: int, term: Term, now: float) -> None:
        self._base_ms, self._base_at, self._term = clock_ms, now, term
        self._core.clock_ms, self._core.clock_term = clock_ms, term

    def _rebase(self, applied_ms: int, led_term: Term | None, now: float) -> None:
        """Move the base to `now`, so that a change of pace does not affect the time that has passed."""
        self._base_ms, self._base_at = max(self.read_ms(led_term, now), applied_ms), now
