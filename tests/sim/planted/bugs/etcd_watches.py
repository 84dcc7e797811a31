"""Bugs in etcd's watches and leases."""

from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

from kvstore.node.watch.events import Events
from kvstore.node.watch.feed import Feed
from kvstore.node.watch.hub import Watches
from kvstore.node.watch.positions import before
from kvstore.node.watch.tail import Tail
from kvstore.node.watch.watcher import Watcher
from kvstore.store import expiry
from tests.sim.planted.plant import planted

TESTS = "tests/sim/stories/etcd/test_watches.py"
CROWDS = "tests/sim/stories/etcd/test_crowds.py"
AT_ONCE = f"{TESTS}::test_events_and_the_answers_to_progress_requests_come_at_once_on_every_node"
SPLIT = f"{TESTS}::test_watches_and_leases_go_on_across_a_split"


@planted(
    0,
    "an apply does not wake the feed of an etcd watch",
    shown_by=AT_ONCE,
    sign="told late|no progress|differ",
)
def etcd_watch_waits_for_a_tick() -> Iterator[None]:
    prompt_feed = Watches.prompt_feed

    def patient_feed(watches: Watches, *arguments: Any) -> Feed:
        feed = prompt_feed(watches, *arguments)
        del watches._on_applied[feed.shard]
        return feed

    with patch.object(Watches, "prompt_feed", patient_feed):
        yield


@planted(
    0,
    "a progress request lets a feed go on skipping the changes of other keys",
    shown_by=AT_ONCE,
    sign="told late|no progress|differ",
)
def etcd_progress_does_not_hurry() -> Iterator[None]:
    with patch.object(Feed, "hurry", Feed.wake):
        yield


@planted(0, "an etcd watch stays with a sealed shard", shown_by=SPLIT, sign="told late|no progress|differ")
def etcd_watch_stays_with_the_parent() -> Iterator[None]:
    with patch.object(Tail, "move", lambda tail: None):
        yield


@planted(
    0,
    "a paused etcd watch resumes after the changes that it could not send",
    shown_by=SPLIT,
    sign="told late|no progress|differ",
)
def etcd_watch_drops_what_is_backed_up() -> Iterator[None]:
    pause = Tail._pause
    with patch.object(Tail, "_pause", lambda tail, at, _: pause(tail, at + before(1), Events())):
        yield


@planted(
    0,
    "an etcd lease expires like any other, with a revision for each key",
    shown_by=SPLIT,
    sign="told late|no progress|differ",
)
def etcd_lease_expires_key_by_key() -> Iterator[None]:
    with patch.object(expiry, "ETCD_TAG", b"{other}"):
        yield


@planted(
    0,
    "the revisions that an import skips push the earlier ones out of the history",
    shown_by=f"{TESTS}::test_watches_go_on_across_the_revisions_that_an_import_skips",
    sign="cut off",
)
def etcd_import_ages_history() -> Iterator[None]:
    with patch("kvstore.store.kv.compaction._aged_from", lambda revision, _: revision):
        yield


@planted(
    0,
    "a progress notice overtakes the events that wait for their slice",
    shown_by=f"{CROWDS}::test_progress_requests_between_slices",
    sign="events differ",
)
def etcd_progress_overtakes_a_slice() -> Iterator[None]:
    with patch.object(Tail, "progress", lambda tail: None if tail.not_live_count else tail.feed.revision):
        yield


@planted(
    0,
    "a watch's position passes the events of another shard that wait for their slice",
    shown_by=f"{CROWDS}::test_an_http_watch_of_several_shards_resumes_exactly_at_each_of_its_positions",
    sign="events differ",
)
def position_overtakes_a_slice() -> Iterator[None]:
    def of_cursors(watcher: Watcher) -> dict[Any, int]:
        return {shard: (each.cursor or each).at for shard, each in watcher.subscriptions.items()}

    with patch.object(Watcher, "_ats", of_cursors):
        yield
