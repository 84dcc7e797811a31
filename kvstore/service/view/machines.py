"""Combines the status rows of a machine's nodes into one row. A machine has several nodes if it runs
`kvstored --cores`."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from kvstore.base.encoding.cluster_status import NodeRow, Trouble
from kvstore.node.meta.cluster_map import JOINING, MEMBER
from kvstore.service.view.cluster_state import ReclaimedNodeRow
from kvstore.types import NodeId, machine_of

DOWN: Final = "down"
"""The state that is shown for a member that does not answer."""
DEGRADED: Final = "degraded"
"""The state that is shown for a member of which only some cores answer."""


def machine_row(cores: list[NodeRow], client: str) -> NodeRow:
    """Combine the rows of a machine's nodes. `cores` begins with the main node, and `client` is their shared
    address."""
    main = cores[0]
    if len(cores) == 1:
        return main
    is_up = any(each.up for each in cores)
    down = [core_down(each.id) for each in cores if is_up and not each.up and each.state != JOINING]
    return replace(
        main,
        client=client,
        up=is_up,
        state=DEGRADED if down and main.state in (MEMBER, DOWN) else main.state,
        troubles=[*down, *(trouble for each in cores for trouble in each.troubles)],
        replicas=sum(each.replicas for each in cores),
        leaders=sum(each.leaders for each in cores),
        cores=cores,
    )


def core_down(node: NodeId) -> Trouble:
    return Trouble(node, "core_down", f"it does not answer, but other cores of {machine_of(node)} do")


def reclaimed_row(cores: Sequence[ReclaimedNodeRow]) -> ReclaimedNodeRow:
    """Combine the rows of a machine's nodes. The nodes share one disk, whose free space grows as each of them
    finishes. So the highest free space that they report is taken as the current value."""
    if len(cores) == 1:
        return cores[0]
    freed = [each.freed_bytes for each in cores if each.freed_bytes is not None]
    used = [each.used_bytes for each in cores if each.used_bytes is not None]
    return replace(
        max(cores, key=lambda each: -1 if each.free_bytes is None else each.free_bytes),
        node=machine_of(cores[0].node),
        freed_bytes=sum(freed) if freed else None,
        used_bytes=sum(used) if len(used) == len(cores) else None,
        problem=", ".join(f"{each.problem} ({each.node})" for each in cores if each.problem) or None,
    )
