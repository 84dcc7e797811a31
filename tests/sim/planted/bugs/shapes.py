"""Bugs that show only in the drawn shapes of a cluster, or behind one address."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.client.transport.reachability import Reachability
from kvstore.node.replication.calls import ReadCall
from kvstore.node.replication.host import Host
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim


@planted(
    0,
    "the planner knows no failure domains",
    aim=Aim(faults=(), clients=(), fault_s=1.0, nodes=5, draws_shape=True),
    sign="would not survive the zone",
)
def failure_domains_ignored() -> Iterator[None]:
    with patch("kvstore.placement.planner.failure_domains", lambda *_: {}):
        yield


@planted(
    0,
    "a stale read is served at any age",
    aim=Aim(faults=("partition",), clients=("stale_readers",), nodes=5, draws_shape=True),
    sign="exceeds its bound",
)
def any_age_accepted() -> Iterator[None]:
    with patch.object(ReadCall, "accept_age", lambda *_: True):
        yield


@planted(
    0,
    "the age of a stale read leaves out the time on the link",
    aim=Aim(faults=("slow_link",), clients=("stale_readers",), nodes=3),
    sign="misses a write",
)
def messages_not_dated() -> Iterator[None]:
    with patch.object(Host, "date_of", lambda *_: None):
        yield


@planted(
    0,
    "a client takes every announced address for reached",
    aim=Aim("together", ("tunnel",), fault_s=3.0, nodes=3),
    sign="has never answered",
)
def announced_addresses_trusted() -> Iterator[None]:
    init = Reachability.__init__
    with patch.object(Reachability, "__init__", lambda self, endpoints, _: init(self, endpoints, None)):
        yield
