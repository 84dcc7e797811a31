"""Computes the next membership change by which a leader moves its shard to the desired nodes.

    the committed configuration has    the leader
    a desired node without a voter     adds a learner there, with an incarnation that was never used
    a learner that keeps pace          promotes it and removes the voter it replaces, in one joint change
    a learner on an undesired node     removes the learner
    a learner that never answers       replaces it by a new learner
    more voters than desired nodes     removes a voter on an undesired node

A rebuild works the same way within one node: the learner replaces the older incarnations there. A move does
not change the number of voters. A sole voter needs another voter to transfer leadership to, so its successor
is promoted first and the old voter is removed in a second step.

Pure functions. Nothing is remembered between steps: any leader continues from the committed configuration.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from kvstore.errors import InvalidArgument, Overloaded, Unavailable
from kvstore.raft.membership import Change
from kvstore.raft.messages import Configuration
from kvstore.raft.quorum import majority
from kvstore.types import Incarnation, NodeId, ReplicaId, incarnation_of, machine_of, node_of, replica_id


class PeerView(Protocol):
    """The leader's knowledge about its peers, apart from the Raft configuration."""

    me: ReplicaId

    def is_connected(self, node: NodeId) -> bool: ...

    def is_live(self, replica: ReplicaId) -> bool:
        """Whether the replica's node is connected and has not quarantined the replica."""
        ...

    def is_damaged(self, replica: ReplicaId) -> bool:
        """Whether the replica is in service, but known to be damaged or wrong."""
        ...

    def is_flawed(self, replica: ReplicaId) -> bool:
        """Whether the replica is damaged or on a full disk."""
        ...

    def keeps_pace(self, learner: ReplicaId) -> bool: ...

    def has_timed_out(self, learner: ReplicaId) -> bool:
        """Whether the learner has been silent for too long although its node was connected."""
        ...


def incarnations(configuration: Configuration, node: NodeId) -> list[ReplicaId]:
    """Return the shard's members on `node`, oldest first. A replica id consists of the node and an
    *incarnation*, a number that grows with each new replica of the shard."""
    mine = [member for member in configuration.members() if node_of(member) == node]
    return sorted(mine, key=incarnation_of)


def next_incarnation(configuration: Configuration) -> Incarnation:
    """Return an incarnation that no replica of the shard has ever had, on any node."""
    given = [incarnation_of(member) for member in configuration.members()]
    return Incarnation(max(configuration.newest, *given) + 1)


def is_left_out(configuration: Configuration, replica: ReplicaId) -> bool:
    """Whether `replica` is no longer a member. Always False while the configuration is joint."""
    return (
        bool(configuration.voters) and not configuration.is_joint and replica not in configuration.members()
    )


def next_change(
    configuration: Configuration, desired: Sequence[NodeId] | None, view: PeerView
) -> Change | None:
    """Return the next change toward one voter on each desired node, or None. If `desired` is None, only
    rebuilds advance. If the change removes the leader itself, the caller must transfer leadership instead."""
    if configuration.is_joint:
        return None  # Raft leaves the joint configuration automatically
    taken = _nodes(configuration.voters)
    # A rebuild wins a tie, because a move to a full disk is refused and would hold it up.
    rebuilds_first = sorted(configuration.learners, key=lambda each: node_of(each) not in taken)
    steps = (_advance_learner(configuration, desired, each, view) for each in rebuilds_first)
    if changes := [each for each in steps if each is not None]:
        return min(changes, key=lambda each: _obstacles(configuration, each, view))
    if desired is None or configuration.learners:
        return None
    for node in desired:
        if node not in taken and view.is_connected(node):
            return _add_learner(configuration, node)
    return _remove_surplus(configuration, desired, view) if taken > set(desired) else None


def _obstacles(configuration: Configuration, change: Change, view: PeerView) -> list[bool]:
    """Whether the change removes a leader without a fit successor, and whether it promotes an unfit learner.
    Such a step may wait for ever, so it must not hold up that of another learner. Damage comes first in
    the list: it always blocks a step, and a full disk only sometimes."""
    successors = [each for each in configuration.voters if each != view.me and view.is_live(each)]
    obstacles = []
    for is_unfit in view.is_damaged, view.is_flawed:
        obstacles.append(view.me in change.removed and all(map(is_unfit, successors)))
        obstacles.append(any(map(is_unfit, change.voters)))
    return obstacles


def _remove_surplus(configuration: Configuration, desired: Sequence[NodeId], view: PeerView) -> Change | None:
    """Remove a voter that is not on a desired node, provided that a live majority remains."""
    leaving = _surplus(configuration, desired, view)
    following = [each for each in configuration.voters if each not in leaving]
    if sum(map(view.is_live, following)) < majority(len(following)):
        return None
    return Change(removed=leaving)


def _advance_learner(
    configuration: Configuration, desired: Sequence[NodeId] | None, learner: ReplicaId, view: PeerView
) -> Change | None:
    node = node_of(learner)
    *older, newest = incarnations(configuration, node)
    is_rebuild = newest == learner and any(each in configuration.voters for each in older)
    if desired is None and not is_rebuild:
        return None  # the learner belongs to a move, which must wait until the desired nodes are known
    if desired is not None and (node not in desired or newest != learner):
        return Change(removed=(learner,))
    if view.has_timed_out(learner):
        return _add_learner(configuration, node, instead=(learner,))
    if not (view.keeps_pace(learner) and view.is_live(learner)):
        return None
    leaving = tuple(older) if is_rebuild else _replaced_by(node, configuration, desired or (), view)
    if configuration.voters == (view.me,):
        leaving = ()  # a sole voter stays until there is another voter to transfer leadership to
    following = [*(each for each in configuration.voters if each not in leaving), learner]
    if sum(map(view.is_live, following)) < majority(len(following)):
        return None
    return Change(voters=(learner,), removed=leaving)


def _add_learner(configuration: Configuration, node: NodeId, instead: tuple[ReplicaId, ...] = ()) -> Change:
    incarnation = next_incarnation(configuration)
    return Change(learners=(replica_id(node, incarnation),), removed=instead, newest=incarnation)


def _replaced_by(
    node: NodeId, configuration: Configuration, desired: Sequence[NodeId], view: PeerView
) -> tuple[ReplicaId, ...]:
    """Return the voters that a new voter on `node` replaces. A voter on another core of the same machine is
    replaced first, so that no machine has two votes."""
    for voter in configuration.voters:
        if node_of(voter) not in desired and machine_of(node_of(voter)) == machine_of(node):
            return (voter,)
    return _surplus(configuration, desired, view)


def _surplus(
    configuration: Configuration, desired: Sequence[NodeId], view: PeerView
) -> tuple[ReplicaId, ...]:
    """Choose a voter on an undesired node to remove: a dead or flawed one first, the leader last. Returns
    an empty tuple if the shard has fewer voters than desired nodes."""
    if len(configuration.voters) < len(desired):
        return ()
    undesired = [voter for voter in configuration.voters if node_of(voter) not in desired]
    return tuple(
        sorted(
            undesired, key=lambda each: (view.is_live(each), not view.is_flawed(each), each == view.me, each)
        )[:1]
    )


def _nodes(replicas: Iterable[ReplicaId]) -> set[NodeId]:
    return {node_of(replica) for replica in replicas}


def replacement(
    configuration: Configuration, lost: ReplicaId, view: PeerView
) -> tuple[ReplicaId, Change | None]:
    """Return the replica that replaces `lost`, and the change that adds it (None if it was added already).

    Raises:
        InvalidArgument: `lost` is not and was not a member.
        Overloaded: another change is under way.
        Unavailable: without `lost` no majority of voters is live, so no change can be committed."""
    node = node_of(lost)
    mine = incarnations(configuration, node)
    if not mine or incarnation_of(mine[-1]) < incarnation_of(lost):
        raise InvalidArgument(
            f"{lost} is not among the shard's members: {', '.join(configuration.members())}"
        )
    if mine[-1] != lost:
        return mine[-1], None
    if configuration.is_joint:
        raise Overloaded("another change of members is under way", retry_after=1)
    others = [voter for voter in configuration.voters if node_of(voter) != node]
    live = [voter for voter in others if view.is_live(voter)]
    needed = majority(len(configuration.voters))
    if len(live) < needed:
        raise Unavailable(
            f"{len(live)} of {len(configuration.voters)} voters live without {node}; {needed} are needed",
            retry_after=1,
        )
    change = _add_learner(configuration, node, instead=(lost,) if lost in configuration.learners else ())
    return change.learners[0], change
