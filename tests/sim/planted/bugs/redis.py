"""Planted bugs in the Redis port. They are hunted in the histories of `through_redis.py`, or by a staged test
of `test_through_redis.py`."""

from collections.abc import Iterator
from unittest.mock import patch

from msgspec.structs import replace

from kvstore import errors
from kvstore.base.runtime.promises import Promise
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.commands import scripts
from kvstore.ports.redis.engine.consumer_groups import Group
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.key_events import NotifyingDatabase
from kvstore.ports.redis.engine.replies import Error
from kvstore.ports.redis.resp import shared_pipelines
from kvstore.ports.redis.service import head_start, routing
from kvstore.ports.redis.service.census import Census
from kvstore.ports.redis.service.execution.executor import Executor
from kvstore.ports.redis.service.execution.overlay import Overlay
from kvstore.ports.redis.service.execution.snapshot import Snapshot
from kvstore.ports.redis.service.key_counts import KeyCounts
from kvstore.ports.redis.service.leader import group_commit
from kvstore.ports.redis.service.leader.confirmations import Confirmations
from kvstore.ports.redis.service.leader.sequencer import Sequencer
from kvstore.ports.redis.service.master import Master
from kvstore.ports.redis.service.origin import script_store, sender
from kvstore.ports.redis.service.publications import Publications, Starts
from kvstore.store.redis import apply
from kvstore.store.sessions import Sessions
from kvstore.store.slices import steps_of
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim, sick

TESTS = "tests/sim/runs/test_through_redis.py::"
GROUP_TESTS = "tests/sim/stories/redis/test_consumer_groups.py::"


@planted(
    0,
    "a group is applied although a key that it read has changed",
    shown_by=TESTS + "test_a_slow_script_does_not_bring_back_a_key_that_has_expired",
    sign="^wrong",
)
def redis_guards_ignored() -> Iterator[None]:
    with patch.object(apply, "_is_void", lambda batch, op: steps_of(op.term != batch.term)):
        yield


@planted(
    0,
    "a group goes on, and is applied, in a later term",
    shown_by=TESTS + "test_a_script_of_an_earlier_term_runs_again_and_sees_what_came_between",
    sign="^wrong",
)
def redis_term_not_checked() -> Iterator[None]:
    is_void = apply._is_void

    def in_any_term(batch, op):
        return is_void(batch, replace(op, term=batch.term))

    with (
        patch.object(apply, "_is_void", in_any_term),
        patch.object(Sequencer, "check_term", lambda leader: not leader._has_ended),
        patch.object(Executor, "_check_term"),
    ):
        yield


@planted(
    23,
    "no replies are kept, so a batch that is sent again runs again",
    aim=Aim("redis", faults=("bad_network", "one_way_cut"), clients=("registers",), nodes=3, fault_s=8),
)
def redis_kept_replies_not_used() -> Iterator[None]:
    with patch.object(Sessions, "keep_decided"):
        yield


@planted(
    0,
    "a group without effects is answered without a read round",
    shown_by=TESTS + "test_a_script_that_only_reads_gets_no_old_value_from_a_deposed_leader",
    sign="^wrong",
)
def redis_no_read_round() -> Iterator[None]:
    confirm = Sequencer._commit_or_verify

    async def at_once(leader, group):
        return group.op(leader._term) is None or await confirm(leader, group)

    with patch.object(Sequencer, "_commit_or_verify", at_once):
        yield


@planted(
    0,
    "any replica answers a reading batch from its own state",
    aim=Aim("redis", faults=(), clients=("registers",), nodes=3, fault_s=2),
    sign="not linearizable",
)
def redis_reads_are_stale() -> Iterator[None]:
    read = routing.read

    def stale(backend, *more):
        read_then = backend.router.read_then
        with patch.object(
            backend.router,
            "read_then",
            lambda shard, query, _, *rest: read_then(shard, query, "stale", *rest),
        ):
            read(backend, *more)

    with patch.object(routing, "read", stale):
        yield


@planted(
    0,
    "EXEC runs although a watched key has changed",
    aim=Aim("redis", faults=(), clients=("registers",), nodes=3, fault_s=3),
    sign="not linearizable",
)
def redis_watch_ignored() -> Iterator[None]:
    with patch.object(Snapshot, "has_changed", lambda *_: False):
        yield


@planted(
    0,
    "a key is read until the store removes it",
    aim=Aim("redis", faults=(), clients=("deadlines",), nodes=3),
    sign="after its deadline",
)
def redis_overdue_key_is_read() -> Iterator[None]:
    with patch.object(Database, "find", lambda self, name, **_: self.records.get(layout.key_of(name))):
        yield


@planted(
    0,
    "a write of unknown outcome is reported as not applied",
    shown_by=TESTS + "test_a_write_that_commits_after_its_timeout_was_not_reported_as_refused",
    sign="^wrong",
)
def redis_doubt_is_refusal() -> Iterator[None]:
    with patch.object(sender, "OutcomeUnknown", errors.Unavailable):
        yield


@planted(
    0,
    "the wait of a closed connection still pops",
    shown_by=TESTS + "test_a_connection_that_is_closed_while_it_waits_takes_no_element",
    sign="^wrong",
)
def redis_cancelled_wait_pops() -> Iterator[None]:
    with patch.object(sender.Sender, "_end_request"), patch.object(sender, "_is_abandoned", lambda _: False):
        yield


@planted(
    0,
    "an element is popped for a waiter whose node has not confirmed its client",
    aim=Aim("redis", faults=("pause",), clients=("leaving",), nodes=3, fault_s=15),
    sign="a client that had left",
)
def redis_frozen_waiter_pops() -> Iterator[None]:
    with patch.object(Confirmations, "_must_ask", lambda *_: False):
        yield


ONE_ROUND_TRIP = "tests/sim/stories/redis/test_waits.py::test_one_round_trip_confirms_the_waiters_of_a_batch"


@planted(0, "waiters are confirmed only as their turn comes", shown_by=ONE_ROUND_TRIP, sign="round trips")
def redis_waiters_not_foreseen() -> Iterator[None]:
    with patch.object(group_commit, "likely_served", lambda *_: iter(())):
        yield


@planted(
    0,
    "any write passes the blocked commands that are woken",
    shown_by="tests/sim/stories/redis/test_waits.py::test_only_writes_of_other_keys_pass_a_crowd_of_woken_commands",
    sign="too early",
)
def redis_any_write_passes() -> Iterator[None]:
    with patch.object(group_commit.Waiters, "are_unrelated_to", lambda *_: True):
        yield


@planted(0, "the wait for a confirmation fills the batch", aim=sick("far_node"), sign="serve redis")
def redis_confirmation_ends_batch() -> Iterator[None]:
    with patch.object(Executor, "extend"):
        yield


@planted(
    0,
    "a killed script keeps its writes",
    shown_by=TESTS + "test_a_script_that_loops_writes_nothing_and_delays_its_shard_by_its_limit",
    sign="^wrong",
)
def redis_killed_script_keeps_writes() -> Iterator[None]:
    reply_of = scripts._reply_of

    def without_undo(answer):
        return Error(b"ERR nothing was written") if isinstance(answer, scripts.Killed) else reply_of(answer)

    with patch.object(scripts, "_reply_of", without_undo):
        yield


@planted(
    0,
    "a node goes on using a script after SCRIPT FLUSH",
    aim=Aim("redis", faults=(), clients=("scripts",), nodes=3),
)
def redis_flushed_script_stays_cached() -> Iterator[None]:
    find = script_store._Sources._find

    async def cached(sources, sha):
        cache = vars(sources._sender).setdefault("cache", {})
        cache[sha] = cache.get(sha) or await find(sources, sha)
        return cache[sha]

    with patch.object(script_store._Sources, "_find", cached):
        yield


@planted(
    0,
    "only the last message of a group is published",
    aim=Aim("redis", faults=("slow_disk",), clients=("channels",), nodes=3, fault_s=10),
)
def redis_messages_overwrite_each_other() -> Iterator[None]:
    all_writes = Overlay.all_writes

    def last_only(overlay):
        overlay._published = {key: messages[-1:] for key, messages in overlay._published.items()}
        return all_writes(overlay)

    with patch.object(Overlay, "all_writes", last_only):
        yield


@planted(
    0,
    "a subscription begins after the revision at which it was confirmed",
    aim=Aim("redis", faults=(), clients=("channels",), nodes=3),
    sign="missed",
)
def redis_subscription_begins_late() -> Iterator[None]:
    at = Starts.at
    with patch.object(Starts, "at", lambda *arguments: [revision + 3 for revision in at(*arguments)]):
        yield


@planted(
    0,
    "XREADGROUP is served like XREAD, without asking whether its client is there",
    shown_by=GROUP_TESTS + "test_a_reader_that_has_left_a_frozen_node_gets_no_entry",
    sign="^wrong",
)
def redis_frozen_reader_gets_entries() -> Iterator[None]:
    must_ask = Confirmations._must_ask

    def unless_for_a_group(confirmations, pending):
        return must_ask(confirmations, pending) and pending.wait.group is None

    with patch.object(Confirmations, "_must_ask", unless_for_a_group):
        yield


@planted(
    0,
    "a group moves only past the first entry of a delivery",
    aim=Aim("redis", faults=(), clients=("groups",), nodes=3, fault_s=2),
    sign="delivered as new",
)
def redis_group_stays_behind() -> Iterator[None]:
    advance = Group.advance
    with patch.object(Group, "advance", lambda group, ids: advance(group, ids[:1])):
        yield


@planted(
    0,
    "a subscription is confirmed before the other nodes count it",
    shown_by="tests/sim/stories/redis/test_counts.py::"
    "test_a_subscription_is_confirmed_only_when_the_next_leader_counts_it_too",
    sign="^wrong",
)
def redis_subscription_confirmed_early() -> Iterator[None]:
    def at_once(census, deadline=None):
        done = Promise()
        done.resolve(True)
        return done

    with patch.object(Census, "spread", at_once):
        yield


@planted(
    0,
    "a leader counts subscribers before it has heard from the other nodes",
    shown_by="tests/sim/stories/redis/test_counts.py::"
    "test_a_leader_that_has_just_started_waits_for_the_counts",
    sign="^wrong",
)
def redis_counts_without_a_node() -> Iterator[None]:
    audience = Census.audience
    with patch.object(Census, "audience", lambda census: audience(census) or [census.own]):
        yield


EVENT_TESTS = "tests/sim/stories/redis/test_key_events.py::"


@planted(
    0,
    "a scan tells of an expired key although the store has told of it meanwhile",
    shown_by=EVENT_TESTS + "test_a_key_that_a_command_and_the_store_both_expire_has_one_event",
    sign="^wrong",
)
def redis_key_expires_twice() -> Iterator[None]:
    def without_guard(database, name, value):
        Database.drop_expired(database, name, value)
        database.notify(b"expired", name)

    with patch.object(NotifyingDatabase, "drop_expired", without_guard):
        yield


@planted(
    0,
    "the events of undone writes are sent",
    shown_by=EVENT_TESTS + "test_writes_that_are_undone_send_no_events",
    sign="^wrong",
)
def redis_undone_write_sends_events() -> Iterator[None]:
    notify = Overlay.notify

    def beyond_undo(overlay, *event):
        notify(overlay, *event)
        overlay._effects.pop()

    with patch.object(Overlay, "notify", beyond_undo):
        yield


@planted(
    0,
    "INFO counts a database's keys only once",
    shown_by="tests/sim/stories/redis/test_monitors.py::"
    "test_only_an_info_that_names_the_keyspace_counts_every_time",
    sign="an old count is shown",
)
def redis_key_counts_never_age() -> Iterator[None]:
    recent = KeyCounts.recent

    def only_uncounted(counts, databases, **options):
        return recent(counts, [each for each in databases if each not in counts.last], **options)

    with patch.object(KeyCounts, "recent", only_uncounted):
        yield


@planted(
    0,
    "a node that gets no replies keeps its lease on the subscriber counts",
    shown_by="tests/sim/stories/redis/test_counts.py::"
    "test_a_node_that_asks_and_hears_nothing_soon_stops_delaying_subscriptions",
    sign="^wrong",
)
def redis_lease_without_progress() -> Iterator[None]:
    on_request = Census._on_request

    def always_leases(census, node, request):
        census._confirmed = 0
        on_request(census, node, request)

    with patch.object(Census, "_on_request", always_leases):
        yield


@planted(
    0,
    "a script's opening calls go on after one has failed",
    shown_by=TESTS + "test_a_script_ends_at_its_failed_call_each_time_it_runs",
    sign="^wrong",
)
def redis_opening_calls_pass_an_error() -> Iterator[None]:
    with patch.object(head_start, "_is_error", lambda reply: False):
        yield


@planted(
    0,
    "a subscription begins when the leaders have answered",
    shown_by="tests/sim/stories/redis/test_subscriptions.py::"
    "test_queued_subscriptions_get_what_is_published_during_an_election_and_nothing_older",
    sign="^wrong",
)
def redis_subscription_ignores_its_arrival() -> Iterator[None]:
    with patch.object(Publications, "on_commit", lambda *_: None):
        yield


@planted(
    0,
    "a node that was frozen runs the commands of clients that have moved",
    shown_by="tests/sim/stories/redis/test_sentinel.py::"
    "test_what_a_client_sent_to_a_frozen_node_does_not_overwrite_its_later_writes",
    sign="^wrong",
)
def redis_freeze_goes_unnoticed() -> Iterator[None]:
    with patch.object(Master, "notice_freeze", lambda *_: None):
        yield


@planted(
    0,
    "connections that share a pipeline get each other's replies",
    aim=Aim("redis", faults=(), clients=("pool",), nodes=3, fault_s=2),
    sign="redis pool",
)
def redis_shared_replies_are_swapped() -> Iterator[None]:
    answer = shared_pipelines._answer
    with patch.object(shared_pipelines, "_answer", lambda singles, *rest: answer(singles[::-1], *rest)):
        yield
