"""etcd's watches on a node without a replica. `tests/integration/test_etcd_comparison.py` compares ranges,
filters, ids and start revisions with a real etcd."""

import pytest

from kvstore.base.config import Limits
from kvstore.base.config.settings import EtcdSettings
from kvstore.errors import NoLeader, Overloaded
from kvstore.ports.etcd.service.watches import Watch, _common_prefix
from kvstore.store import StoreLimits, commands
from kvstore.store.etcd import apply
from kvstore.store.etcd.space import PREFIX
from kvstore.store.kv.ops import CompactHistory
from tests.support.etcd_calls import EtcdNode, LocalCall, secured_etcd
from tests.support.users import add_user, token_of

ALL = {"key": b"\0", "range_end": b"\0"}


def watching(node, *creates, **options):
    stream = node.open("Watch", **options)
    for create in creates:
        stream.write(create_request=create)
    assert [(each.created, each.canceled) for each in stream.read()] == [(True, False)] * len(creates)
    return stream


def put(node, *keys, **fields):
    return [node.call("Put", key=key, **fields).header.revision for key in keys][-1]


def told(stream):
    """For each message, its watch, and the revisions of its events or else that of its header."""
    return [
        (each.watch_id, [event.kv.mod_revision for event in each.events] or each.header.revision)
        for each in stream.read()
    ]


def test_watches_outlive_the_clients_half_and_leave_nothing_behind():
    node = EtcdNode()
    stream = watching(node, {"key": b"a"}, {"key": b"b", "progress_notify": True})
    stream.half_close()
    put(node, b"b", b"ab", b"a")
    assert told(stream) == [(1, [2]), (0, [4])]
    stream.cancel()
    node.runtime.run(6)
    assert (node.watches.open_count, node.watches.feeds, node.runtime._timers) == (0, {}, [])


def test_a_stream_ends_when_its_client_can_add_no_watch_and_has_none():
    node = EtcdNode()
    closed, compacted = watching(node, {"key": b"a"}), watching(node, {"key": b"a"})
    closed.write(cancel_request={})
    assert not closed.is_ended
    closed.half_close()
    compacted.half_close()
    assert (closed.result().canceled, compacted.is_ended) == (True, False)
    [tail] = node.watches.tails
    tail.compacted(None, 7)
    node.runtime.turn()
    assert (compacted.result().compact_revision, node.port._open_ended) == (7, {})


@pytest.mark.parametrize(
    ("start", "end", "prefix"),
    [(b"a/", b"a0", b"a/"), (b"a/1", b"a0", b"a/"), (b"ab", b"ad", b"a"), (b"a", b"ab", b"a")],
)
def test_a_range_follows_its_common_prefix(start, end, prefix):
    assert _common_prefix(start, end) == prefix


def test_a_revision_is_split_only_for_a_watch_that_takes_fragments():
    node = EtcdNode(etcd=EtcdSettings(request_bytes_max=2500))
    put(node, b"a", b"b", b"c", b"d", b"e", value=bytes(1000))
    stream = watching(node, {**ALL, "prev_kv": True}, {**ALL, "prev_kv": True, "fragment": True})
    node.call("DeleteRange", **ALL)
    shapes = [(each.watch_id, len(each.events), each.fragment) for each in stream.read()]
    assert shapes == [(0, 5, False), (1, 2, True), (1, 2, True), (1, 1, False)]


def test_a_watch_at_the_floor_gets_its_deletion_and_one_below_is_compacted():
    node = EtcdNode()
    put(node, b"a")
    node.call("Compact", revision=node.call("DeleteRange", key=b"a").header.revision)
    stream = node.open("Watch")
    for start in (2, 3):
        stream.write(create_request={"key": b"a", "start_revision": start, "prev_kv": True})
    _, compacted, _, deleted = stream.read()
    assert (compacted.watch_id, compacted.canceled, compacted.compact_revision) == (0, True, 3)
    assert [(each.type, each.HasField("prev_kv")) for each in deleted.events] == [(1, False)]


def test_a_slow_reader_is_sent_nothing_and_then_gets_everything_once_across_a_split():
    node = EtcdNode(shard_count=1)
    stream = watching(node, {"key": b"a"}, ALL)
    stream.is_backed_up = True
    put(node, b"a", b"b")
    node.router.split(2)
    put(node, b"a")
    assert told(stream) == []
    stream.drain()
    put(node, b"a")
    assert told(stream) == [(0, [2]), (1, [2]), (1, [3, 4]), (0, [4]), (0, [5]), (1, [5])]
    assert not node.watches.outlets.kept


def test_a_slow_reader_whose_history_goes_is_told_so():
    node = EtcdNode(store=StoreLimits(history_revisions=0))
    stream = watching(node, {"key": b"a"})
    stream.is_backed_up = True
    node.call("Compact", revision=put(node, b"a", b"a", b"a"))
    stream.drain()
    assert [(each.canceled, each.compact_revision) for each in stream.read()] == [(False, 0), (True, 4)]
    assert not node.watches.open_count


def test_progress_notices_go_to_idle_watches_that_asked_and_count_foreign_revisions():
    node = EtcdNode(shard_count=1)
    asks = {"progress_notify": True}
    future = {"key": b"c", "start_revision": 9, **asks}
    stream = watching(node, {"key": b"a", **asks}, {"key": b"b", **asks}, {"key": b"c"}, future)
    put(node, b"a")
    node.put("ordinary")
    node.runtime.run(5)
    assert told(stream) == [(0, [2]), (1, 3)]
    node.runtime.run(5)
    assert told(stream) == [(0, 3), (1, 3)]


def test_a_progress_request_is_answered_once_after_the_events_of_a_watch_that_is_behind():
    node = EtcdNode()
    put(node, b"a", b"a", b"other")
    stream = watching(node, {"key": b"b"})
    stream._requests.extend(
        stream.call.method.request(**each)
        for each in ({"create_request": {"key": b"a", "start_revision": 1}}, {"progress_request": {}})
    )
    stream.half_close()
    assert told(stream) == [(1, 4), (1, [2, 3]), (-1, 4)]
    put(node, b"other")
    assert told(stream) == []


def test_a_watch_of_the_future_holds_a_progress_request_back():
    """A client that resumed at the answer's revision would get events from before the watch's start."""
    node = EtcdNode()
    stream = watching(node, {"key": b"a", "start_revision": 4}, {"key": b"a", "start_revision": 99})
    stream.write(progress_request={})
    put(node, b"a", b"a")
    assert told(stream) == []
    stream.write(cancel_request={"watch_id": 1})
    assert told(stream) == [(1, 3), (-1, 3)]


@pytest.mark.parametrize(
    ("create", "reason"),
    [
        ({"key": b"b"}, "too many requests: 1 watches are open on this node (watchers_max); "),
        ({"key": b"b"}, " holds 1"),
        ({"key": b"b" * 9_999}, "key_bytes_max"),
        ({"key": b"b", "range_end": b"c" * 9_999}, "key_bytes_max"),
        ({"key": b"b", "filters": [2]}, "the filter 2 is unknown"),
        ({"key": b"b", "filters": [0, 9, 2]}, "the filter 9 is unknown"),
    ],
)
def test_a_refused_watch_is_one_message_and_the_stream_goes_on(create, reason):
    node = EtcdNode(limits=Limits(watchers_max=1))
    stream = watching(node, {"key": b"a"})
    stream.write(create_request=create)
    [refusal] = stream.read()
    assert (refusal.watch_id, refusal.created, refusal.canceled) == (-1, True, True)
    assert reason in refusal.cancel_reason
    put(node, b"a")
    assert told(stream) == [(0, [2])]


def test_another_user_gets_a_watch_from_the_reserve_and_gives_it_back():
    node = secured_etcd(ann=["etcd-read a"], bob=["etcd-read a"])
    node.watches.watchers_max = 16
    watching(node, *[{"key": b"a"}] * 16, token=token_of("ann"))
    for _ in range(2):
        stream = watching(node, {"key": b"a"}, token=token_of("bob"))
        stream.write(create_request={"key": b"a"})
        assert "17 watches are open on this node (watchers_max); ann@" in stream.read()[0].cancel_reason
        stream.cancel()


def test_a_watch_needs_a_grant_for_as_long_as_it_runs():
    node = secured_etcd(ann=["etcd-read a", "etcd-read b"])
    stream = watching(node, {"key": b"a"}, {"key": b"b", "range_end": b"c"}, token=token_of("ann"))
    stream.write(create_request=ALL)
    add_user(node, "ann", "etcd-read a", by="root")
    denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    assert [(each.watch_id, each.cancel_reason) for each in stream.read()] == [(-1, denied), (1, denied)]
    put(node, b"a", b"b", token=token_of("root"))
    assert told(stream) == [(0, [2])]


def test_a_progress_request_outlasts_an_overloaded_shard():
    node = EtcdNode()
    stream = watching(node, {"key": b"a"})
    node.router.fail[node.router.shard_of(PREFIX)] = Overloaded("busy")
    stream.write(progress_request={})
    node.router.fail.clear()
    node.runtime.run(1)
    assert told(stream) == [(-1, 1)]


def test_without_a_leader_a_watch_waits_unless_its_stream_requires_one():
    node = EtcdNode()
    strict = [node.open(name, requires_leader=True) for name in ("Watch", "LeaseKeepAlive")]
    node.router.fail[node.router.shard_of(PREFIX)] = NoLeader("none")
    node.view.leaders.clear()
    patient = node.open("Watch")
    patient.write(create_request={"key": b"a"})
    node.runtime.run(3)
    assert not any(each.is_ended for each in strict)
    node.runtime.run(1)
    assert [(each.failure.code, each.failure.text) for each in strict] == [(14, "etcdserver: no leader")] * 2
    node.router.fail.clear()
    node.runtime.run(1)
    assert [each.created for each in patient.read()] == [True]


def large_delete(monkeypatch):
    """Returns a node that has logged revision 3 in 10 parts, and the keys that this revision has deleted."""
    monkeypatch.setattr(apply, "PART_CHANGES", 3)
    node, names = EtcdNode(shard_count=1), [b"k%02d" % number for number in range(30)]
    node.call("Txn", success=[{"request_put": {"key": key, "value": b"v"}} for key in names])
    node.call("DeleteRange", **ALL)
    return node, names


def test_a_large_revision_is_handed_over_part_by_part_and_encoded_once(monkeypatch):
    node, names = large_delete(monkeypatch)
    stream, counts, encoded = node.open("Watch"), [], []
    on_events, encode_event = Watch.on_events, LocalCall.encode_event
    monkeypatch.setattr(Watch, "on_events", lambda *all: counts.append(len(all[1])) or on_events(*all))
    monkeypatch.setattr(LocalCall, "encode_event", lambda *all: encoded.append(1) or encode_event(*all))
    stream.is_backed_up = True
    stream._requests.extend(
        stream.call.method.request(create_request={"key": b"k", "range_end": end, "start_revision": 3})
        for end in (b"k10", b"l", b"l")
    )
    stream.drain()
    found = [[event.kv.key for event in each.events] for each in stream.read()[3:]]
    assert (sorted(found), max(counts), len(encoded)) == ([names[:10], names, names], 3, 30)


@pytest.mark.parametrize("end", [b"k10", b"l"])
@pytest.mark.parametrize("part_count", range(1, 10))
def test_a_watch_that_pauses_inside_a_revision_gets_it_whole_and_once(monkeypatch, end, part_count):
    monkeypatch.setattr("kvstore.node.watch.tail.PREV_BYTES_MAX", 8)
    node, names = large_delete(monkeypatch)
    stream, pages, end_page = node.open("Watch"), [], node.watches.end_page

    def stall():
        pages.append(1)
        stream.is_backed_up |= len(pages) == part_count
        end_page()

    monkeypatch.setattr(node.watches, "end_page", stall)
    stream.write(create_request={"key": b"k", "range_end": end, "start_revision": 3, "prev_kv": True})
    assert told(stream) == [(0, 3)]
    node.router.split(2)
    put(node, b"k00")
    stream.drain()
    events = [event for each in stream.read() for event in each.events]
    assert [each.kv.key for each in events] == [*(key for key in names if key < end), b"k00"]
    assert [at for at, each in enumerate(events) if each.HasField("prev_kv")] == list(range(8))


def test_a_revision_that_is_compacted_while_it_is_read_is_not_sent_in_part(monkeypatch):
    node, _ = large_delete(monkeypatch)
    put(node, b"later")
    stream, end_page = node.open("Watch"), node.watches.end_page

    def compact():
        monkeypatch.setattr(node.watches, "end_page", end_page)
        end_page()
        node.router.write_then(0, commands.encode(None, [CompactHistory(3)]), False, 99, lambda *_: None)

    monkeypatch.setattr(node.watches, "end_page", compact)
    stream.write(create_request={**ALL, "start_revision": 3})
    assert [(len(each.events), each.compact_revision) for each in stream.read()] == [(0, 0), (0, 4)]


def test_the_watches_of_a_slow_stream_share_one_read_and_pause_once(monkeypatch):
    node, filtered, wants = EtcdNode(), [], Watch.wants
    stream = watching(node, *[ALL] * 50)
    send = stream.send_events

    def send_and_back_up(*arguments):
        send(*arguments)
        stream.is_backed_up = True

    monkeypatch.setattr(stream, "send_events", send_and_back_up)
    monkeypatch.setattr(Watch, "wants", lambda watch, event: filtered.append(event) or wants(watch, event))
    put(node, b"a")
    for number in range(50):
        assert told(stream) == [(number, [2])]
        stream.drain()
    assert (len(filtered), node.watches.paused_count) == (1, 49)
