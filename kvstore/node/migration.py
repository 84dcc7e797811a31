"""Raises a data directory below `levels.OLDEST` to that level, before the node opens its log.

No record needs converting, because applying an entry does not depend on the level. The step cannot be undone:
the release that wrote the directory then refuses it. So the node first asks the other members which release
they run, and changes nothing while it could be left alone at the new level. `server/migration.py` asks them.

Safety does not depend on these answers. A raised node has no link to a member that still runs below
`levels.OLDEST` (`peers/handshake.py`), so such a member never gets an entry that it could not apply.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from kvstore import levels
from kvstore.base.runtime.protocols import Lane
from kvstore.files import Files, join
from kvstore.node.boot.identity import DataDirectory, DirectoryIdentity
from kvstore.node.features import LEVELS
from kvstore.node.meta import map_updater
from kvstore.node.meta.cluster_map import ClusterMap
from kvstore.node.peers.handshake import Handshake, runs_below_oldest
from kvstore.raft.quorum import majority
from kvstore.rules.access import directory as users
from kvstore.types import NodeId, machine_of
from kvstore.wire.peer import Hello

OPTION: Final = "--raise-without-majority"


def is_outdated(identity: DirectoryIdentity) -> bool:
    return identity.is_member and identity.level < levels.OLDEST


def describe(identity: DirectoryIdentity, path: str) -> str:
    release = LEVELS[levels.OLDEST].release
    return (
        f"data directory {path} is at feature level {identity.level}, and must be raised to {levels.OLDEST}, "
        "which cannot be undone. Stop all nodes and start them with this release; or, to avoid the outage, "
        f"go back, and run `kvctl cluster upgrade` while all nodes run release {release}"
    )


def obstacles(
    me: NodeId, revision: int, answers: Mapping[NodeId, Hello | str], *, needs_majority: bool
) -> list[str]:
    """Return the reasons why the directory must not be raised yet.

    `answers` has the Hello of every other member, or the reason why it gave none. `revision` is that of this
    node's cluster map.

    A node may have missed changes of the members, and would count the wrong majority. So only a node with the
    newest map is raised because a majority is upgraded. The others wait until some node has been raised. The
    nodes of one machine count once, because they are upgraded together."""
    # A node that has lost its directory has no cluster id, and cannot help the cluster to serve.
    hellos = {
        node: each for node, each in sorted(answers.items()) if isinstance(each, Hello) and each.cluster_id
    }
    if older := [node for node, hello in hellos.items() if runs_below_oldest(hello)]:
        return [
            *(f"{node} still runs release {hellos[node].release or '0.1.0'}" for node in older),
            "upgrade all nodes, or go back with this one while an older node still runs",
        ]
    if not needs_majority or any(hello.level >= levels.OLDEST for hello in hellos.values()):
        return []
    if newer := [node for node, hello in hellos.items() if hello.member_at > revision]:
        return [f"{node} has a newer list of members, and goes first: see its log" for node in newer]
    machines = {machine_of(node) for node in (me, *answers)}
    upgraded = {machine_of(node) for node in (me, *hellos)}
    if len(upgraded) >= majority(len(machines)):
        return []
    return [
        *(
            f"{node}: {'it is no member' if isinstance(answer, Hello) else answer}"
            for node, answer in sorted(answers.items())
            if machine_of(node) not in upgraded
        ),
        f"{majority(len(machines))} of {len(machines)} machines must run this release. If too many are lost "
        f"for good, start the others with {OPTION}",
    ]


def raise_directory(files: Files, directory: DataDirectory, cluster_map: ClusterMap) -> None:
    """The write of the file `identity` is the last step, so a crash before it leaves the level as it was."""
    if directory.identity.min_level == 0:
        # Level 0 had no users. A node that does not know its users refuses all clients, even the recovery
        # from a lost majority.
        cluster_map.access = users.encode(users.EMPTY)
        files.write_atomic(join(directory.path, map_updater.FILE), map_updater.packed(cluster_map))
    directory.save_level(levels.OLDEST)


@dataclass(eq=False)
class WaitingHandshake(Handshake):
    """The handshake of a node that waits to raise its directory, which is at `level`. It hears the answer of
    any release, but answers only others that wait, so that no running node takes it for a working peer."""

    level: int = 0
    callers: dict[NodeId, str] = field(default_factory=dict)
    """The peer address of each member that has dialled us. Our map may not know it."""

    def hello(self, lane: Lane) -> Hello:
        return replace(super().hello(lane), level=self.level)

    def refusal_of_caller(self, theirs: Hello) -> str | None:
        refusal = super().refusal_of_caller(theirs)
        if refusal is None and theirs.cluster_id:
            self.callers[theirs.node] = theirs.address.peer
        if theirs.level < levels.OLDEST < theirs.supported:
            return refusal
        return (
            f"node {self.node} runs release {self.features.release}, and waits to raise its data directory "
            f"from feature level {self.level} to {levels.OLDEST}"
        )

    def problem_with_release(self, theirs: Hello) -> str | None:
        return None
