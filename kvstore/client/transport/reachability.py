"""Finds out, beside the calls, which of the nodes' announced addresses the client can reach.

Behind a tunnel or a load balancer, packets to these addresses may vanish, or arrive at another cluster. So
calls prefer the endpoints, and the announced addresses that have answered. One that never has is left out
while its probes time out or meet another cluster.
"""

import math
from collections.abc import Callable, Generator, Iterable
from inspect import GEN_CLOSED, getgeneratorstate
from weakref import WeakSet

from kvstore.client.transport.exchange import REJECTED, Event, Request, Send

type Probes = Generator[Send, Event]

WHICH = Request("GET", "/livez", {"KV-Cluster": "any", "KV-Timeout": "900ms", "Connection": "close"}, b"")
"""Asks where an address leads."""
ANSWER_S = 2.0
GAP_S_MIN = 0.5
GAP_S_MAX = 30.0
"""The pause between two rounds of probes doubles from one to the other."""
CONCURRENT_MAX = 4


class Reachability:
    """`spawn` runs a plan for which no call waits. Without it, every address counts as reached."""

    def __init__(self, endpoints: tuple[str, ...], spawn: Callable[[Probes], None] | None) -> None:
        self._endpoints, self.spawn = endpoints, spawn
        self._all = self.preferred = endpoints
        self.fallbacks: tuple[str, ...] = ()
        """The unreached addresses that a call tries if no preferred one answers."""
        self.unreached: set[str] = set()
        self._dead_ends: set[str] = set()
        """Unreached addresses that were silent, or led to another cluster. Only probes go there, because a
        call's time is better spent on another attempt at a load balancer."""
        self.cluster: object = None
        """The id of the cluster that has announced the addresses, if it gave one."""
        self._began_at = -math.inf
        self._gap_s = GAP_S_MIN
        self._round: WeakSet[Probes] = WeakSet()
        """Weak, because an interruption may drop a plan before its end."""

    def announce(self, addresses: Iterable[str]) -> None:
        before, self._all = self._all, tuple(dict.fromkeys([*addresses, *self._endpoints]))
        if self.spawn is not None and (new := set(self._all).difference(before)):
            self.unreached |= new
            self.hurry()
        self.unreached.intersection_update(self._all)
        self._arrange()

    def note_answer(self, address: str) -> None:
        self.unreached.discard(address)
        self._arrange()

    def hurry(self) -> None:
        self._gap_s = GAP_S_MIN

    def tick(self, now: float) -> None:
        """Begin a round of probes if one is due."""
        if not self.unreached or self.spawn is None or now < self._began_at + self._gap_s:
            return
        if set(map(getgeneratorstate, self._round)) - {GEN_CLOSED}:
            return
        addresses = sorted(self.unreached)
        count = min(CONCURRENT_MAX, len(addresses))
        self._began_at, self._gap_s = now, min(2 * self._gap_s, GAP_S_MAX)
        for first in range(count):
            self._round.add(plan := self._probe(addresses[first::count], now))
            self.spawn(plan)

    def _probe(self, addresses: list[str], now: float) -> Probes:
        for address in addresses:
            event = yield Send(address, WHICH, ANSWER_S)
            if (reply := event.reply) is None:
                is_dead_end = event.failure is not REJECTED and event.now - now > ANSWER_S / 2
            else:
                named = reply.headers.get("kv-cluster")
                is_dead_end = bool(named and self.cluster and named != self.cluster)
                if reply.status == 200 and not is_dead_end:
                    self.unreached.discard(address)
            (self._dead_ends.add if is_dead_end else self._dead_ends.discard)(address)
            self._arrange()
            now = event.now

    def _arrange(self) -> None:
        self._dead_ends &= self.unreached
        self.preferred = tuple(each for each in self._all if each not in self.unreached)
        self.fallbacks = tuple(sorted(self.unreached - self._dead_ends))
