"""Planted bugs in the writes and reads of the etcd port."""

from collections.abc import Iterator
from unittest.mock import patch

from kvstore.node.replication.routing import read_indexes
from kvstore.ports.etcd.fast_path import path
from kvstore.ports.etcd.service.reading import LargeReads
from kvstore.ports.etcd.service.serializable import SerializableRead
from kvstore.service.identities import Identities
from kvstore.store.kv import changes
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/etcd/test_writes.py::"
FAST_PATH = "tests/sim/stories/etcd/test_fast_path.py::"


@planted(
    23,
    "a write for etcd's clients is sent again without an identity",
    shown_by=TESTS + "test_a_put_that_its_leader_commits_but_never_answers_succeeds_once",
    sign="twice",
)
def etcd_write_resent_without_identity() -> Iterator[None]:
    with patch.object(Identities, "take", lambda _: None), patch.object(Identities, "release"):
        yield


@planted(
    0,
    "a large read keeps its place in the line after its end",
    shown_by=TESTS + "test_long_ranges_that_wait_in_line_outlast_their_leader",
    sign="the line is stuck",
)
def etcd_read_never_leaves_the_line() -> Iterator[None]:
    with patch.object(LargeReads, "leave"):
        yield


@planted(
    0,
    "a watch takes the first part of a large delete for its whole revision",
    shown_by="tests/sim/stories/etcd/test_watches.py::"
    "test_a_large_delete_and_a_range_stream_outlast_a_crash_and_a_split",
    sign="the events are not whole",
)
def etcd_watch_ends_with_the_first_part() -> Iterator[None]:
    with patch.object(changes, "_change_count", lambda *_: 0):
        yield


@planted(
    0,
    "a leader answers forwarded gets without asking a quorum",
    shown_by=FAST_PATH + "test_a_deposed_leader_answers_no_forwarded_get",
    sign="a stale read",
)
def deposed_leader_answers_forwarded_get() -> Iterator[None]:
    index_with = read_indexes._index_with

    def trusting(replica, node, message):
        return replica.core.commit if getattr(message, "queries", ()) else index_with(replica, node, message)

    with patch.object(read_indexes, "_index_with", trusting):
        yield


@planted(
    0,
    "a failure branch shows a key whose compare would have held",
    shown_by=FAST_PATH + "test_a_create_succeeds_if_its_key_is_deleted_before_the_failure_branch_reads_it",
    sign="the compare holds",
)
def failure_branch_is_not_compared() -> Iterator[None]:
    with patch.object(path, "compare_holds", return_value=False):
        yield


@planted(
    0,
    "a serializable read does not wait for what its port has acknowledged",
    shown_by="tests/sim/stories/etcd/test_serializable.py::"
    "test_a_serializable_read_shows_what_its_port_has_acknowledged",
    sign="a read goes back",
)
def serializable_read_goes_back() -> Iterator[None]:
    with patch.object(SerializableRead, "_is_behind", return_value=False):
        yield
