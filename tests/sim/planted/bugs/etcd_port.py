"""Bugs of the etcd port that the checkers must find in the histories of `through_etcd.py`."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore import errors
from kvstore.node.watch.tail import Tail
from kvstore.ports.etcd.api import status
from kvstore.ports.etcd.service.space import Space
from kvstore.ports.etcd.service.watches import Watch
from kvstore.store.etcd.range_cache import RangeCache
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim


@planted(
    0,
    "any replica answers a Range from its own state",
    aim=Aim("etcd", faults=("slow_link",), clients=(), nodes=3, fault_s=2),
    sign="not linearizable",
)
def etcd_ranges_are_stale() -> Iterator[None]:
    read = Space.read_then
    with patch.object(
        Space,
        "read_then",
        lambda space, query, deadline, _, done: read(space, query, deadline, "stale", done),
    ):
        yield


@planted(
    0,
    "a write of unknown outcome is reported as not applied",
    aim=Aim("etcd", faults=("isolate_leader", "kill"), clients=(), nodes=3),
)
def etcd_doubt_is_refusal() -> Iterator[None]:
    with patch.dict(status._BY_ERROR, {errors.OutcomeUnknown: status._BY_ERROR[errors.NotApplied]}):
        yield


@planted(
    0,
    "a watch begins after its start revision",
    aim=Aim("etcd", faults=(), clients=(), nodes=3, fault_s=3),
    sign="^watch ",
)
def etcd_watch_begins_late() -> Iterator[None]:
    begin = Watch.begin

    def late(watch, backend, revision, newest):
        begin(watch, backend, revision + 1, newest)

    with patch.object(Watch, "begin", late):
        yield


@planted(
    0,
    "a progress notice names the next revision, not the last one sent",
    aim=Aim("etcd", faults=(), clients=(), nodes=3, fault_s=3),
)
def etcd_progress_runs_ahead() -> Iterator[None]:
    with patch.object(Tail, "progress", lambda tail: tail.feed.revision + 1):
        yield


@planted(
    0,
    "a cached range does not get the writes to its keys",
    aim=Aim("etcd", faults=(), clients=(), nodes=3, fault_s=3),
)
def etcd_cached_range_is_stale() -> Iterator[None]:
    with patch.object(RangeCache, "settle"):
        yield
