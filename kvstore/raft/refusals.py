"""Errors for a refused proposal. Nothing was appended, so the caller may retry elsewhere."""

from kvstore.errors import NoLeader, Overloaded


class NotLeader(NoLeader):
    """This replica does not lead, or is transferring leadership. Field `leader`: the leader, if known."""


class ProposalDropped(Overloaded):
    """The leader refuses for now: too much is uncommitted, or it cannot start a membership change yet."""
