"""Bugs that let one caller, or a crowd, take what the others need."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.base.runtime.semaphore import Semaphore
from kvstore.service.keys.ranges import Ranges, _Source
from tests.sim.planted.plant import planted

RESERVES = "tests/sim/stories/service/test_reserves.py::"
SCANS = "tests/sim/stories/service/test_crowd_of_scans.py::"


@planted(
    13,
    "watches have no reserve",
    shown_by=RESERVES + "test_leaked_watches_leave_room_for_those_of_others",
    sign="locked out",
)
def watches_without_reserve() -> Iterator[None]:
    with patch("kvstore.node.watch.hub.fits_reserve", lambda *_: False):
        yield


@planted(
    13,
    "each scan has a line of its own",
    shown_by=SCANS + "test_scans_that_differ_in_their_staleness_share_the_bound",
    sign="too many scans",
)
def scans_without_bound() -> Iterator[None]:
    with patch.object(Ranges, "_line_of", lambda *_: None):
        yield


@planted(
    13,
    "a finished scan keeps its permit",
    shown_by=SCANS + "test_scans_that_differ_in_their_staleness_share_the_bound",
    sign="stands still",
)
def scan_keeps_its_permit() -> Iterator[None]:
    with patch.object(Semaphore, "release", lambda _: None):
        yield


@planted(
    13,
    "stale scans wait behind those that need a leader",
    shown_by=SCANS + "test_a_node_that_is_cut_off_serves_the_scans_that_accept_its_age",
    sign="wait for a leader",
)
def scans_in_one_line() -> Iterator[None]:
    with patch.object(Ranges, "_source_of", lambda *_: _Source.LEADER):
        yield
