"""The errors with which a core refuses a proposal. Nothing was appended, so the caller may retry
elsewhere."""

from kvstore.errors import NoLeader, Overloaded


class NotLeader(NoLeader):
    """This replica does not lead, or is transferring leadership. Field `leader`: the known leader, or
    None."""


class ProposalDropped(Overloaded):
    """The leader cannot accept the proposal now: too much is uncommitted, or a membership change is in
    flight."""
