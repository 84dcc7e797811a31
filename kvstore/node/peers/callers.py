"""The accepted sockets of each peer: which of them is its link, and which process is the peer.

A Hello does not say whom its sender is looking for. A peer that dials an old address of another node may
reach this one, and hangs up when it sees the answer. So a new socket replaces the older ones only with its
first frame.

Each process has a random epoch. A new epoch is a restart if the earlier process has gone silent, and a copy
of the node if it has not.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from kvstore.types import NodeId
from kvstore.wire.peer import Hello

SOCKETS_PER_LANE_MAX: Final = 4
"""Of one peer: its link, and calls that were meant for other nodes."""


@dataclass(slots=True, eq=False)
class Caller:
    """One accepted socket. `abort` closes it."""

    hello: Hello
    heard_at: float
    connection: object
    abort: Callable[[], None]
    is_link: bool = False
    """It has carried a frame, and has not been replaced."""


class Callers:
    """A process that was heard within `silence_s` on an open socket counts as running."""

    def __init__(self, silence_s: float) -> None:
        self._silence_s = silence_s
        self._by_node: dict[NodeId, list[Caller]] = {}
        """The oldest first. All of one node have the same epoch."""

    def __iter__(self) -> Iterator[Caller]:
        return (caller for callers in self._by_node.values() for caller in callers)

    def refusal(self, theirs: Hello, now: float) -> str | None:
        """Why the sender of `theirs` is not taken for its node; None if it is."""
        for caller in self._by_node.get(theirs.node, ()):
            if caller.hello.epoch != theirs.epoch and now - caller.heard_at < self._silence_s:
                first, second = caller.hello.address.peer, theirs.address.peer
                return f"{runs_twice(theirs.node)}: at {first}, and as a second process at {second}"
        return None

    def add(self, caller: Caller) -> None:
        """Take a socket whose Hello was not refused. The sockets of an earlier process are closed."""
        hello = caller.hello
        callers = self._by_node.setdefault(hello.node, [])
        self._drop([each for each in callers if each.hello.epoch != hello.epoch])
        callers.append(caller)
        self._drop(self._on_lane_of(caller)[:-SOCKETS_PER_LANE_MAX])

    def make_link(self, caller: Caller) -> bool:
        """The socket has brought a frame, so the older ones of its lane are dead, whatever TCP thinks.
        False if it was closed itself: what its buffer still holds is from before."""
        callers = self._on_lane_of(caller)
        if caller in callers:
            self._drop(callers[: callers.index(caller)])
            caller.is_link = True
        return caller.is_link

    def remove(self, caller: Caller) -> None:
        """The socket has ended."""
        caller.is_link = False
        callers = self._by_node[caller.hello.node]
        if caller in callers:
            callers.remove(caller)

    def drop_all(self) -> None:
        self._drop(list(self))

    def _on_lane_of(self, caller: Caller) -> list[Caller]:
        return [each for each in self._by_node[caller.hello.node] if each.hello.lane == caller.hello.lane]

    def _drop(self, callers: list[Caller]) -> None:
        for caller in callers:
            self.remove(caller)
            caller.abort()


def runs_twice(node: NodeId) -> str:
    """How the refusal of a second process begins. That process recognises it by these words."""
    return f"node {node} runs twice"
