"""Membership changes: learners change in one step, voters only by joint consensus (thesis 4.3).

A change of voters takes two entries. The first enters a joint configuration, in which the old and the new
voters must both agree. Once it is applied, the leader appends the second, which leaves the joint
configuration. So two disjoint majorities never exist, however many voters change at once. Adding or removing
learners affects no majority, so one entry is enough.

These are pure functions on `Configuration`; `leader.py` decides when a change may be proposed.
"""

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.raft.messages import Configuration
from kvstore.types import Incarnation, ReplicaId

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A membership change. Members that it does not name keep their roles."""

    voters: tuple[ReplicaId, ...] = ()
    """Replicas to add as voters, or to promote."""
    learners: tuple[ReplicaId, ...] = ()
    """Replicas to add as learners, or to demote."""
    removed: tuple[ReplicaId, ...] = ()
    newest: Incarnation = Incarnation(0)
    """The highest incarnation among the new members, or 0. An incarnation is the number that distinguishes a
    replica from earlier ones on the same node. `Configuration.newest` keeps the maximum, so none is reused.
    """


def encode(configuration: Configuration) -> bytes:
    """Return the payload of a CONFIGURATION entry."""
    return _encoder.encode(configuration.fields())


def decode(payload: bytes) -> Configuration:
    """Decode the payload of a CONFIGURATION entry. Raises `msgspec.DecodeError` if it is malformed."""
    return _decoder.decode(payload)


def next_configuration(current: Configuration, change: Change) -> Configuration:
    """Return the configuration that starts `change`: joint if the voters change.

    Raises:
        InvalidArgument: the group is joint, no voter would be left, a replica is named twice, a replica to
            be removed is not a member, or nothing would change.
    """
    if current.is_joint:
        raise InvalidArgument("the group is still in a joint configuration")
    named = [*change.voters, *change.learners, *change.removed]
    if len(set(named)) != len(named):
        raise InvalidArgument("a replica is named twice in one change")
    unknown = set(change.removed) - set(current.members())
    if unknown:
        raise InvalidArgument(f"not a member: {', '.join(sorted(unknown))}")
    voters = (set(current.voters) | set(change.voters)) - set(change.learners) - set(change.removed)
    learners = (set(current.learners) | set(change.learners)) - set(change.voters) - set(change.removed)
    if not voters:
        raise InvalidArgument("no voter would be left")
    newest = max(current.newest, change.newest)
    if voters == set(current.voters):
        following = Configuration(voters=current.voters, learners=tuple(sorted(learners)), newest=newest)
    else:
        # A voter of the outgoing half becomes a learner only when the joint configuration is left.
        waiting = learners & set(current.voters)
        following = Configuration(
            voters=tuple(sorted(voters)),
            outgoing=current.voters,
            learners=tuple(sorted(learners - waiting)),
            learners_next=tuple(sorted(waiting)),
            newest=newest,
        )
    if following == current:
        raise InvalidArgument("the change changes nothing")
    validate(following)
    return following


def left_joint(current: Configuration) -> Configuration:
    """Return the configuration that follows `current`, which must be joint."""
    assert current.is_joint, "only a joint configuration can be left"
    learners = {*current.learners, *current.learners_next}
    return Configuration(voters=current.voters, learners=tuple(sorted(learners)), newest=current.newest)


def validate(configuration: Configuration) -> None:
    """Raise `InvalidArgument` if there is no voter, a tuple is unsorted, or a member's roles conflict."""
    parts = (
        configuration.voters,
        configuration.outgoing,
        configuration.learners,
        configuration.learners_next,
    )
    if not configuration.voters:
        raise InvalidArgument("a configuration needs a voter")
    if any(list(part) != sorted(set(part)) for part in parts):
        raise InvalidArgument("the members of a configuration must be sorted and distinct")
    voting = {*configuration.voters, *configuration.outgoing}
    if voting & set(configuration.learners):
        raise InvalidArgument("a learner cannot vote")
    if not set(configuration.learners_next) <= set(configuration.outgoing) - set(configuration.voters):
        raise InvalidArgument("only an outgoing voter can be about to become a learner")
