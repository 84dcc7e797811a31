"""The states of health of a replica in service, what each may do, and how one leads to another.

A replica that is out of service does nothing at all (`repair/quarantine.py`).
"""

from enum import Enum, auto
from typing import Final, NamedTuple

from kvstore import phrases


class State(Enum):
    HEALTHY = auto()
    DISPUTED = auto()
    """It differs from another replica, and no majority says which is right (`node/safety.py`)."""
    DAMAGED = auto()
    """A part of its tablet cannot be read."""
    DAMAGED_IN_DISPUTE = auto()
    """Both. The readable part may be the last right copy."""
    WRONG = auto()
    """A majority has other records. Only a new tablet ends this state."""


class Rights(NamedTuple):
    serve: bool
    """Answer reads as a follower. In a dispute, only stale ones (`Replica.leaves_reads_to_leader`)."""
    vote: bool
    """Stay a voter. Its log is intact, so without this right it still votes until the shard can do without
    it, and is then rebuilt (`scrub/repair.py`)."""
    lead: bool
    """Answer calls as the leader. Without this right it leads only to pass on its log."""
    send_snapshot: bool
    """Be copied to a learner, which is compared before it gets a vote."""
    vouch: bool
    """Let its records stand in for another voter's unchecked: in a snapshot, or in the answer to a
    follower's read."""


RIGHTS: Final = {
    State.HEALTHY:            Rights(serve=True,  vote=True,  lead=True,  send_snapshot=True,  vouch=True),
    State.DISPUTED:           Rights(serve=True,  vote=True,  lead=True,  send_snapshot=True,  vouch=False),
    State.DAMAGED:            Rights(serve=False, vote=False, lead=True,  send_snapshot=False, vouch=False),
    State.DAMAGED_IN_DISPUTE: Rights(serve=False, vote=False, lead=True,  send_snapshot=False, vouch=False),
    State.WRONG:              Rights(serve=False, vote=False, lead=False, send_snapshot=False, vouch=False),
}  # fmt: skip


class Health(NamedTuple):
    """A state, with the evidence of its damage. Each method returns the health after an event."""

    state: State = State.HEALTHY
    damage: str | None = None
    """What is wrong with the tablet, in words for the operator."""
    has_failed_read: bool = False
    """The damage was met in the open tablet. A scrub reads a checkpoint, so it cannot disprove that."""

    @property
    def is_disputed(self) -> bool:
        return self.state in (State.DISPUTED, State.DAMAGED_IN_DISPUTE)

    def damaged(self, damage: str, *, in_read: bool = False) -> Health:
        state = _AFTER_DAMAGE.get(self.state, self.state)
        return Health(state, self.damage or damage, self.has_failed_read or in_read)

    def scrubbed_intact(self) -> Health:
        if self.has_failed_read or self.state is State.WRONG:
            return self
        return Health().compared(is_disputed=self.is_disputed)

    def compared(self, *, is_disputed: bool) -> Health:
        if self.state is State.WRONG:
            return self
        state = State.DISPUTED if is_disputed else State.HEALTHY
        return self._replace(state=state if self.damage is None else _AFTER_DAMAGE[state])

    def condemned(self) -> Health:
        return Health(State.WRONG, phrases.WRONG, self.has_failed_read)


_AFTER_DAMAGE: Final = {State.HEALTHY: State.DAMAGED, State.DISPUTED: State.DAMAGED_IN_DISPUTE}
