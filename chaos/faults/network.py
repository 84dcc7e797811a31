"""Network faults, for a `NetworkedCluster` (`targets/network.py`). Packet counts are their evidence."""

import random
import threading
from collections.abc import Iterable
from typing import Any

from chaos.faults.nemesis import Fault, Nemesis
from chaos.targets.network import Links, NetworkedCluster

CUT = {"cut": True}


class LinkFault(Nemesis):
    """Base class: `_choose` returns the affected nodes and the link rules. The evidence is the number of
    packets on these links that met one of `fates`."""

    fates: tuple[str, ...] = ("dropped",)
    nodes_min = 2

    def __init__(self, cluster: NetworkedCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self.network = cluster
        self._open: dict[int, tuple[int, Links, int]] = {}

    def begin(self, now_s: float) -> Fault | None:
        if len(self.cluster.names) < self.nodes_min:
            return None
        nodes, links = self._choose()
        before = self.network.packets(links, self.fates)
        fault = self._fault(now_s, *nodes)
        self._open[id(fault)] = (self.network.break_links(links), links, before)
        return fault

    def has_taken_effect(self, fault: Fault) -> bool:
        _, links, before = self._open[id(fault)]
        return self.network.packets(links, self.fates) > before

    def end(self, fault: Fault, now_s: float) -> None:
        handle, links, before = self._open.pop(id(fault))
        self.network.mend_links(handle)
        fault.effects = self.network.packets(links, self.fates) - before
        fault.proof = f"{fault.effects} packets {' or '.join(self.fates)}"
        fault.ended = now_s

    def _choose(self) -> tuple[list[str], Links]:
        raise NotImplementedError

    def _others(self, name: str) -> list[str]:
        return [other for other in self.cluster.names if other != name]

    def _some(self) -> str:
        return self.rng.choice(self.cluster.names)

    def _peers(self, rule: dict[str, Any]) -> Links:
        names = self.cluster.names
        return {(a, b): rule for a in names for b in names if a != b}


class Partition(LinkFault):
    """A random minority is cut off from the others; clients reach both sides."""

    kind = "partition"
    nodes_min = 3

    def _choose(self) -> tuple[list[str], Links]:
        names = self.cluster.names
        minority = self.rng.sample(names, self.rng.randint(1, (len(names) - 1) // 2))
        return minority, between(minority, [name for name in names if name not in minority])


class CutLeader(LinkFault):
    """A leader is cut off from its peers, not from its clients: it must not answer reads for long."""

    kind = "cut-leader"

    def _choose(self) -> tuple[list[str], Links]:
        name = self._leader() or self._some()
        return [name], between([name], self._others(name))


class OneWay(LinkFault):
    """One node can receive from its peers but not send to them, or the reverse."""

    kind = "one-way"

    def _choose(self) -> tuple[list[str], Links]:
        name = self._leader() or self._some()
        if self.rng.random() < 0.5:
            return [name], {(name, other): CUT for other in self._others(name)}
        return [name], {(other, name): CUT for other in self._others(name)}


class Bridge(LinkFault):
    """Two nodes cannot reach each other, but both reach the third."""

    kind = "bridge"

    def _choose(self) -> tuple[list[str], Links]:
        pair = self.rng.sample(self.cluster.names, 2)
        return pair, between(pair[:1], pair[1:])


class CutClients(LinkFault):
    """One node keeps its peers and loses its clients."""

    kind = "cut-clients"

    def _choose(self) -> tuple[list[str], Links]:
        name = self._some()
        return [name], between([name], ["clients"])


class Loss(LinkFault):
    """Packets between all nodes get lost at random."""

    kind = "loss"

    def _choose(self) -> tuple[list[str], Links]:
        return self.cluster.names, self._peers({"loss": self.rng.choice([0.02, 0.1, 0.25])})


class Delay(LinkFault):
    """Packets between all nodes are delayed, reordered and sometimes duplicated."""

    kind = "delay"
    fates = ("delayed", "duplicated")

    def _choose(self) -> tuple[list[str], Links]:
        late = self.rng.choice([20, 60, 150])
        return self.cluster.names, self._peers({"delay_ms": [1, late], "duplicate": 0.05})


class Slow(LinkFault):
    """One node's links have very low bandwidth."""

    kind = "slow"
    fates = ("delayed", "dropped")

    def _choose(self) -> tuple[list[str], Links]:
        name = self._some()
        rule = {"bytes_per_s": self.rng.choice([3_000, 15_000])}
        return [name], between([name], self._others(name), rule)


class Far(LinkFault):
    """A leader is far from its peers: a round trip takes 40 to 300 ms."""

    kind = "far"
    fates = ("delayed",)

    def _choose(self) -> tuple[list[str], Links]:
        name, one_way_ms = self._leader() or self._some(), self.rng.choice([20, 75, 150])
        return [name], between([name], self._others(name), {"delay_ms": [one_way_ms, one_way_ms]})


class SmallPackets(LinkFault):
    """A leader's links pass only small packets, as with a wrong MTU."""

    kind = "small-packets"
    BYTES_MAX = 400
    """Far below a real MTU, because the workloads' values are small."""

    def _choose(self) -> tuple[list[str], Links]:
        name = self._leader() or self._some()
        return [name], between([name], self._others(name), {"packet_bytes_max": self.BYTES_MAX})


class Silent(LinkFault):
    """A leader's connections to its peers go silent, as if a firewall forgot them. New ones work."""

    kind = "silent"

    def _choose(self) -> tuple[list[str], Links]:
        name = self._leader() or self._some()
        return [name], silenced(self.network, between([name], self._others(name)))


class Flap(LinkFault):
    """One node's links go down and up, at the pace of the election timeout and faster."""

    kind = "flap"

    def __init__(self, cluster: NetworkedCluster, rng: random.Random) -> None:
        super().__init__(cluster, rng)
        self._flappers: dict[int, tuple[threading.Event, threading.Thread]] = {}

    def _choose(self) -> tuple[list[str], Links]:
        name = self._some()
        return [name], between([name], self._others(name))

    def begin(self, now_s: float) -> Fault | None:
        fault = super().begin(now_s)
        if fault is not None:
            stop, seed = threading.Event(), self.rng.random()
            flapper = threading.Thread(
                target=self._flap, args=(fault, stop, random.Random(seed)), daemon=True
            )
            self._flappers[id(fault)] = (stop, flapper)
            flapper.start()
        return fault

    def _flap(self, fault: Fault, stop: threading.Event, rng: random.Random) -> None:
        handle, links, before = self._open[id(fault)]
        is_cut = True
        while not stop.wait(rng.choice([0.05, 0.3, 1.0, 1.5])):
            if is_cut:
                self.network.mend_links(handle)
            else:
                handle = self.network.break_links(links)
                self._open[id(fault)] = (handle, links, before)
            is_cut = not is_cut

    def end(self, fault: Fault, now_s: float) -> None:
        stop, flapper = self._flappers.pop(id(fault))
        stop.set()
        flapper.join()
        super().end(fault, now_s)


def between(some: Iterable[str], others: Iterable[str], rule: dict[str, Any] = CUT) -> Links:
    """One rule for all links between two groups, in both directions."""
    reached = list(others)
    return {pair: rule for a in some for b in reached for pair in ((a, b), (b, a))}


def silenced(cluster: NetworkedCluster, links: Iterable[tuple[str, str]]) -> Links:
    """The rules that drop the packets of the connections that these links have now."""
    address = cluster.address
    return {(a, b): {"silent": cluster.network.connections(address[a], address[b])} for a, b in links}


NETWORK_NEMESES: dict[str, type[LinkFault]] = {
    kind.kind: kind
    for kind in (
        Partition,
        CutLeader,
        OneWay,
        Bridge,
        CutClients,
        Loss,
        Delay,
        Slow,
        Far,
        SmallPackets,
        Silent,
        Flap,
    )
}
