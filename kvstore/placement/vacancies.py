"""Lets the planner stop early when it searches the ring for the cheapest node to hold one more replica.

Counts of the nodes by fill level and zone give a lower bound for that cost. The search ends at the first node
that reaches the bound.
"""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

type Crowding = tuple[int, int]
"""How many other replicas of a shard are on a node's machine, and how many are in its zone."""

FULL = 3
"""The highest fill level. A node's fill level compares its number of replicas with its fair share:

- 0: fewer than the share rounded down
- 1: at least the share rounded down
- 2: at least the share rounded up
- 3: the most that the node may hold
"""


class Cost(NamedTuple):
    """The cost of placing one more replica on a node. The planner chooses the lowest."""

    is_full: bool
    crowding: Crowding
    fill_level: int


class Site(NamedTuple):
    """The failure domains of a node."""

    apart: str
    """The unit that may hold only one replica of a shard: the machine or, with too few machines, the node."""
    host: str
    """The machine, if there are so few that replicas of a shard may have to share one. Otherwise empty."""
    zone: str


class Vacancies:
    def __init__(self) -> None:
        self._hosts: set[str] = set()
        self._count: Counter[tuple[int, str | None, str | None]] = Counter()
        """Number of nodes by (fill level, zone, `apart`). None in a key means the sum over that field."""

    def add(self, site: Site, fill_level: int, count: int = 1) -> None:
        self._hosts.add(site.host)
        self._count[fill_level, None, None] += count
        self._count[fill_level, site.zone, None] += count
        self._count[fill_level, site.zone, site.apart] += count

    def move(self, site: Site, before: int, after: int) -> None:
        if before != after:
            self.add(site, before, -1)
            self.add(site, after)

    def lowest_cost(self, taken: Sequence[Site]) -> Cost:
        """Return a lower bound, usually exact, for the cost of adding a replica to a shard that already has
        replicas at the sites in `taken`."""
        zones = Counter(site.zone for site in taken)
        hosts = Counter(site.host for site in taken)
        on_host = min(hosts.values()) if len(hosts) == len(self._hosts) else 0
        for level in range(FULL):
            if self._count[level, None, None] > sum(self._count[level, zone, None] for zone in zones):
                return Cost(False, (on_host, 0), level)
        apart = {site.apart for site in taken}
        for crowd in sorted(set(zones.values())):
            crowded = [zone for zone in zones if zones[zone] == crowd]
            for level in range(FULL):
                if any(
                    self._count[level, zone, None] > sum(self._count[level, zone, each] for each in apart)
                    for zone in crowded
                ):
                    return Cost(False, (on_host, crowd), level)
        return Cost(False, (0, 0), 0)
