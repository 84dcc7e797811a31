"""Safety checks: whether a shard can rely on a replica, and so whether it can do without another one.

Pure functions over two kinds of evidence. Status reports show what the nodes know already (`flaws`). A
comparison shows what the replicas hold (`verdicts`). A function named `why_not_x` returns the reason against
x, in words for an operator, or "" if there is none.

A replica is *wrong* if a majority of all voters are witnesses and agree on other records. Replicas that
differ without such a majority are *disputed*: any of them may be the last right copy.

A *witness* has built its tablet from the log, or has a copy that a comparison has *confirmed*. An unconfirmed
copy only repeats its source, errors included (decision 19).
"""

from collections import Counter
from collections.abc import Collection, Container, Mapping, Sequence
from enum import StrEnum
from itertools import combinations
from typing import Final, Literal

import msgspec

from kvstore.phrases import CONTRADICTED, DISPUTED, WRONG
from kvstore.placement import ShardMap
from kvstore.raft.quorum import majority
from kvstore.types import META_SHARD, LogIndex, NodeId, ReplicaId, ShardId, node_of, shard_name
from kvstore.wire.peer import LedShard, StatusReply
from kvstore.wire.scrub_messages import ScrubReply

LAG_ENTRIES_MAX: Final = 256
"""A voter that is more than this many entries behind its leader does not count as up to date."""
UNDER_WAY: Final = "the voters are being scrubbed"
"""The reason against anything whose evidence is still being gathered."""
UNCONFIRMED: Final = "it is a copy, and too few independent replicas were compared with it"
"""The detail of an intact replica that is no witness, even after this comparison."""

type Statuses = Mapping[NodeId, StatusReply]


class Flaw(StrEnum):
    """A reason not to rely on a voter. The value follows its node's name in a sentence."""

    SILENT = "does not answer"
    STOPPING = "is stopping"
    LOST = "has no healthy replica"
    WRONG = "has a replica that differs from the majority"
    DAMAGED = "has a damaged replica"
    UNLINKED = "has no working link with the leader"
    BEHIND = "is behind"
    FULL = "has a nearly full disk"
    DISPUTED = "has a replica that no majority agrees with"


class VerifiedReplica(msgspec.Struct, frozen=True):
    node: NodeId
    state: Literal["intact", "damaged", "differs", "unchecked"]
    index: LogIndex | None = None
    """The log index at which the replicas were compared."""
    detail: str | None = None


type Verdicts = Mapping[ReplicaId, VerifiedReplica]


# ---- by status reports ---------------------------------------------------------------------------


def flaws(voter: ReplicaId, led: LedShard, statuses: Statuses, goal: int | None = None) -> list[Flaw]:
    """Return all that is known against a voter, the worst first. `goal` is the log index that it must have
    synced; by default it must be near its leader."""
    node, shard = node_of(voter), led.shard
    if (status := statuses.get(node)) is None:
        return [Flaw.SILENT]
    troubles = dict(status.troubles)
    # The trouble `caught_up` may be about any of the node's shards, so it counts only for an exact goal.
    is_catching_up = goal is not None and "caught_up" in troubles
    is_waiting = "vouched" in troubles
    is_fetching = any(fetch.shard == shard for fetch in status.fetches)
    goal = max(1, led.applied - LAG_ENTRIES_MAX) if goal is None else goal
    found = {
        Flaw.STOPPING: "running" in troubles,
        Flaw.LOST: (shard, voter) not in (status.hosted or ()),
        Flaw.WRONG: shard in status.wrong_tablets,
        Flaw.DAMAGED: shard in status.damaged_tablets,
        Flaw.UNLINKED: voter != led.leader and node not in statuses[node_of(led.leader)].reached,
        Flaw.BEHIND: dict(led.matches).get(voter, -1) < goal or is_catching_up or is_fetching or is_waiting,
        Flaw.FULL: "disk_space" in troubles,
        Flaw.DISPUTED: shard in status.disputed_tablets,
    }
    return [flaw for flaw, holds in found.items() if holds]


def reliable(led: LedShard, statuses: Statuses, *despite: Flaw) -> list[ReplicaId]:
    return [voter for voter in led.voters if {*flaws(voter, led, statuses)} <= {*despite}]


def why_not_rely_on(
    voters: Sequence[ReplicaId],
    needed: int,
    led: LedShard,
    statuses: Statuses,
    despite: Container[Flaw],
    goal: int | None = None,
) -> str:
    """`needed` of these voters must be able to elect a leader and to commit. Pass at least that many."""
    worst = {
        node_of(voter): next((each for each in flaws(voter, led, statuses, goal) if each not in despite), "")
        for voter in voters
    }
    healthy = [node for node, flaw in worst.items() if not flaw]
    if len(healthy) < needed:
        return ", ".join(f"{node} {flaw}" for node, flaw in worst.items() if flaw)
    # Votes and entries are not relayed, so the next leader needs its own links to a majority.
    if all(sum(_are_linked(a, b, statuses) for b in healthy) < needed for a in healthy):
        broken = [f"{a} and {b}" for a, b in combinations(healthy, 2) if not _are_linked(a, b, statuses)]
        return f"no working link between {', '.join(broken)}"
    return ""


def why_not_leave_alone(staying: Sequence[ReplicaId], led: LedShard, statuses: Statuses) -> str:
    """A voter that stops may come back as a copy. If it is the last one that can contradict the source of the
    other copies, it must be compared with them first."""
    running = [node for node in map(node_of, staying) if node in statuses]
    copies = [node for node in running if led.shard in statuses[node].confirming]
    if not copies or len(running) - len(copies) > 1:
        return ""
    return f"the new copy on {', '.join(copies)} is being compared"


def _are_linked(a: NodeId, b: NodeId, statuses: Statuses) -> bool:
    return a == b or (_has_link(statuses[a], b) and _has_link(statuses[b], a))


def _has_link(status: StatusReply, node: NodeId) -> bool:
    return node in status.reached and (status.vitals is None or node not in status.vitals.unlinked)


def is_full(voters: Sequence[ReplicaId], led: LedShard, statuses: Statuses) -> bool:
    """Whether the shard already refuses writes that add data: too few of its running voters have room. A
    voter counts as running if it has reported, or answers the leader."""
    running = {*statuses, *statuses[node_of(led.leader)].reached}
    reached = [each for each in voters if node_of(each) in running]
    return sum(Flaw.FULL not in flaws(each, led, statuses) for each in reached) < majority(len(voters))


def successors(led: LedShard, statuses: Statuses) -> list[ReplicaId]:
    """Return the best voters to take over from a damaged or wrong leader. A wrong one serves nothing, so even
    a damaged voter is better."""
    best = reliable(led, statuses) or reliable(led, statuses, Flaw.FULL, Flaw.DISPUTED)
    if not best and Flaw.WRONG in flaws(led.leader, led, statuses):
        return reliable(led, statuses, Flaw.FULL, Flaw.DISPUTED, Flaw.DAMAGED)
    # A voter may have the whole log, and still need long to apply it. As the leader it would answer nothing.
    return [each for each in best if "caught_up" not in dict(statuses[node_of(each)].troubles)] or best


def why_not_give_up(voter: ReplicaId, led: LedShard, statuses: Statuses) -> str:
    """The shard must be able to do without a damaged voter during its rebuild. If it is, the other voters
    must still be compared (`why_not_trust`), which also settles a dispute."""
    if led.voters == (voter,):
        return "it is the only copy"
    others, needed = [each for each in led.voters if each != voter], majority(len(led.voters))
    if len(others) < needed:
        return "the shard has only two replicas"
    if why := why_not_rely_on(others, needed, led, statuses, {Flaw.DISPUTED}):
        count = len(reliable(led, statuses, Flaw.DISPUTED))
        too_few = f"{count} of the other voters are healthy, and {needed} are needed:"
        return f"{too_few if count < needed else 'there is'} {why}"
    if why := why_no_room_to_rebuild(voter, led, statuses):
        return why
    nodes = [node for node in map(node_of, led.voters) if node in statuses]
    rebuilding = [node for node in map(node_of, led.learners) if node in nodes]
    waiting = (
        node_of(each)
        for each in led.voters
        if Flaw.DAMAGED in flaws(each, led, statuses) and not why_no_room_to_rebuild(each, led, statuses)
    )
    first = min(rebuilding or waiting, default=node_of(voter))
    return "" if first == node_of(voter) else f"the replica on {first} is rebuilt first"


def why_no_room_to_rebuild(voter: ReplicaId, led: LedShard, statuses: Statuses) -> str:
    """The voter's node, which must have reported, needs room for a copy of the leader's tablet. A wrong
    tablet is copied too, when it is put aside."""
    status = statuses[node_of(voter)]
    size = dict(statuses[node_of(led.leader)].sizes).get(led.shard, 0)
    needed = size * (2 if led.shard in status.wrong_tablets else 1)
    if status.room_bytes is None or needed <= status.room_bytes:
        return ""
    return f"its rebuild needs {((needed - status.room_bytes) >> 20) + 1} MiB more on {node_of(voter)}'s disk"


def why_no_room_after_change(
    voters: Sequence[NodeId],
    following: Sequence[NodeId],
    statuses: Statuses,
) -> str:
    """A change of voters must not end writes that work now. Those need a leader with links to a majority that
    has room, and a full node does not lead."""
    full = [node for node, status in statuses.items() if "disk_space" in dict(status.troubles)]

    def takes_writes(nodes: Sequence[NodeId]) -> bool:
        roomy = [node for node in nodes if node in statuses and node not in full]
        return any(sum(_are_linked(a, b, statuses) for b in roomy) >= majority(len(nodes)) for a in roomy)

    if takes_writes(following) or not takes_writes(voters):
        return ""
    return ", ".join(f"{node} {Flaw.FULL}" for node in following if node in full)


def why_not_upgrade(statuses: Statuses) -> str:
    """Replicas may differ through a bug of the new release, and a higher level rules out the rollback."""
    found = (shard for each in statuses.values() for shard in (*each.wrong_tablets, *each.disputed_tablets))
    shards = ", ".join(str(shard_name(shard)) for shard in sorted({*found}))
    return shards and f"the replicas of shard {shards} differ"


# ---- by a comparison -----------------------------------------------------------------------------


def verdicts(
    replies: Mapping[ReplicaId, ScrubReply],
    learner: ReplicaId | None = None,
    trusted: ReplicaId | None = None,
) -> Verdicts:
    """Judge the finished scrubs of ALL voters of a shard, and perhaps of a learner. A learner is a copy of
    some voter, so it counts for no majority. `trusted` is an operator's choice, which only ends a dispute."""
    voters = [reply for each, reply in replies.items() if each != learner]
    indexes = (reply.index for reply in replies.values() if not reply.has_failed)
    index = min((each for each in indexes if each is not None), default=None)
    read = [reply for reply in voters if not reply.has_failed and reply.index == index]
    digests = {reply.digest for reply in read}
    # If all voters agree, there is no other copy to protect, wherever theirs came from.
    is_unanimous = len(read) == len(voters) and len(digests) == 1
    votes = Counter(reply.digest for reply in read if is_unanimous or not reply.is_unconfirmed)
    agreed = [digest for digest, count in votes.items() if count >= majority(len(voters))]
    # A dispute does not end just because one side of it cannot be read at present.
    goes_on = {reply in read for reply in voters if reply.is_disputed} == {True, False}
    # Nor does it end when no voter can be read any more: the learner may be a copy of either side.
    goes_on |= not read and any(reply.is_disputed and reply.damage for reply in voters)
    is_disputed = not agreed and (len(digests) > 1 or goes_on)
    if is_disputed and trusted is not None and replies[trusted] in read:
        agreed, is_disputed = [replies[trusted].digest], False

    def verdict(node: NodeId, reply: ScrubReply) -> VerifiedReplica:
        if reply.damage:
            return VerifiedReplica(
                node, "differs" if reply.damage == WRONG else "damaged", None, reply.damage
            )
        if reply.problem or reply.index != index:
            return VerifiedReplica(node, "unchecked", None, reply.problem or "it began after the others")
        if is_disputed:
            return VerifiedReplica(node, "differs", index, DISPUTED)
        if digests and reply.digest not in (agreed or digests):
            return VerifiedReplica(node, "differs", index, WRONG)
        return VerifiedReplica(
            node, "intact", index, UNCONFIRMED if reply.is_unconfirmed and not agreed else None
        )

    return {each: verdict(node_of(each), reply) for each, reply in replies.items()}


def with_contradictions(
    found: Verdicts, shard: ShardId, shard_map: ShardMap, statuses: Statuses
) -> list[VerifiedReplica]:
    """The verdicts for an operator. The voters' agreement proves nothing while a node keeps a tablet of the
    shard, or of an ancestor, that a snapshot has contradicted (`snapshots/contradictions.py`)."""
    rows = {each.node: each for each in found.values()}
    lineage: ShardId | None = shard
    while lineage is not None:
        words = CONTRADICTED.format(shard_name(lineage))
        for node, status in sorted(statuses.items()):
            row = rows.get(node, VerifiedReplica(node, "intact"))
            if row.state == "intact" and words in dict(status.troubles).get("state_hash", ""):
                rows[node] = VerifiedReplica(node, "differs", row.index, words)
        lineage = None if lineage == META_SHARD else shard_map.parent_of(lineage)
    return [*rows.values()]


def spares(disputed: Mapping[ReplicaId, ScrubReply]) -> list[ReplicaId]:
    """Return the disputed voters that a snapshot may overwrite: all but one of each side, which is a witness
    if the side has any."""
    keepers: dict[bytes | None, ReplicaId] = {}
    for each in sorted(disputed, key=lambda each: (disputed[each].is_unconfirmed, each)):
        keepers.setdefault(disputed[each].digest, each)
    return [each for each in disputed if each not in keepers.values()]


def witnesses(found: Verdicts, among: Collection[ReplicaId]) -> list[ReplicaId]:
    return [each for each in among if found[each].state == "intact" and found[each].detail != UNCONFIRMED]


def why_not_trust(found: Verdicts, voters: Collection[ReplicaId], needed: int) -> str:
    """`needed` of these voters must be intact, and agree."""
    if disputed := [each.node for each in found.values() if each.detail == DISPUTED]:
        return f"{DISPUTED} with {' or '.join(disputed)}"
    failed = [each for each in voters if found[each].state != "intact"]
    if len(voters) - len(failed) >= needed:
        return ""
    if not failed:
        return f"{len(voters)} voters can be checked, and {needed} are needed"
    return f"the scrub of {failed[0]} has failed: {found[failed[0]].detail}"


def why_not_convert(found: Verdicts, live: Collection[ReplicaId]) -> str:
    """A conversion reads every key on every replica, and halts each one that meets a damaged block."""
    return why_not_trust(found, live, max(len(live), majority(len(found))))


def why_not_promote(found: Verdicts, learner: ReplicaId, live: Container[ReplicaId]) -> str:
    """A new voter must agree with a majority. If too few witnesses can be read for that, the shard needs it
    all the more, and it must agree with all voters that can."""
    voters = [each for each in found if each != learner]
    needed = [learner]
    if len(witnesses(found, voters)) < majority(len(voters)):
        needed += [each for each in voters if each in live and found[each].state == "unchecked"]
        if not any(found[each].state == "intact" for each in voters):
            needed += [each for each in voters if found[each].state == "differs"]
    return why_not_trust(found, needed, len(needed))


def why_not_lower(found: Verdicts, staying: Collection[ReplicaId], live: Collection[ReplicaId] = ()) -> str:
    """`staying` are the voters that are left once the replication has been lowered."""
    # Fewer than three voters cannot rebuild one of them, so all must be intact.
    if why := why_not_trust(found, staying, len(staying) if len(staying) < 3 else majority(len(staying))):
        return why
    # For the same reason, a damaged one of two voters will never be compared, and only endangers the shard.
    if len(found) == 2 and all(each.state != "unchecked" for each in found.values()):
        return ""
    needed = majority(len(found))
    # A majority that includes unconfirmed copies proves nothing, so wait for any voter that could object.
    unheard = [each for each in live if found[each].state == "unchecked"]
    if unheard and len(witnesses(found, found)) < needed:
        return why_not_trust(found, unheard, len(unheard))
    return why_not_trust(found, found, needed)
