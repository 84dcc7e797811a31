"""The KV methods where they go beyond etcd: pages, limits, grants, a full disk and lost answers.

`tests/integration/test_etcd_comparison.py` compares their ordinary answers with etcd's.
"""

import gc
from functools import partial

import pytest

from kvstore.base.config.settings import EtcdSettings, Limits, Sessions
from kvstore.errors import NoLeader, ReadTimeout
from kvstore.ports.etcd import dispatch
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.service import ranges, reading
from kvstore.store import StoreLimits, commands
from kvstore.store.etcd import pages, tree
from tests.support.etcd_calls import EtcdNode, LocalCall, secured_etcd
from tests.support.shares import few_rows
from tests.support.users import add_user, set_mode, token_of

ALL = {"key": b"k", "range_end": b"l"}


def put(key, value=b"", **fields):
    return {"request_put": {"key": key, "value": value, **fields}}


def filled(count, value=b"", **sections):
    node = EtcdNode(**sections)
    for start in range(0, count, 100):
        node.call("Txn", success=[put(b"k%04d" % n, value) for n in range(start, min(count, start + 100))])
    node.router.calls.clear()
    return node


def refusal(node, name, **fields):
    with pytest.raises(Status) as raised:
        node.call(name, **fields)
    return raised.value.code, raised.value.text.removeprefix("etcdserver: ")


def writes(node):
    return [commands.encode(*sent) for kind, _, sent in node.router.calls if kind == "write"]


def started(node, name, **fields):
    """Starts a call without a turn of the loop."""
    return LocalCall(node.port, name, getattr(pb, f"{name}Request")(**fields))


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(pages, "PAGE_COST_MAX", 20)


# ---- pages ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("count_only", [False, True])
def test_a_large_range_lets_the_loop_go_on_and_shows_one_revision(small_pages, count_only):
    node = filled(100)
    reading = started(node, "Range", **ALL, count_only=count_only)
    assert not reading.is_ended
    deleted = started(node, "DeleteRange", **ALL).result()
    started(node, "Txn", success=[put(b"k0050x")]).result()
    LocalCall(node.port, "Compact", pb.CompactionRequest(revision=deleted.header.revision)).result()
    node.runtime.turn()
    found = reading.result()
    assert (found.header.revision, found.count, len(found.kvs)) == (2, 100, 0 if count_only else 100)


def test_keys_that_a_revision_lacks_count_as_work_too(small_pages):
    node = filled(100)
    assert node.call("Range", **ALL, revision=1).count == 0
    assert len(node.router.calls) >= 5


def test_a_client_that_pages_has_the_range_counted_once(small_pages):
    node = filled(300)
    found = node.call("Range", **ALL, limit=10)
    keys, revision = [each.key for each in found.kvs], found.header.revision
    node.router.calls.clear()
    while found.more:
        found = node.call("Range", key=keys[-1] + b"\0", range_end=b"l", limit=10, revision=revision)
        assert found.count == 300 - len(keys)
        keys += [each.key for each in found.kvs]
    assert keys == [b"k%04d" % number for number in range(300)]
    assert len(node.router.calls) == 29
    node.call("DeleteRange", key=b"k0299")
    assert node.call("Range", key=b"k0009\0", range_end=b"l", limit=10).count == 289


def test_a_range_is_counted_once_for_each_revision(small_pages):
    node = filled(100)
    assert node.call("Range", **ALL, limit=1, min_mod_revision=9).count == 100
    node.router.calls.clear()
    assert (node.call("Range", **ALL, count_only=True).count, len(node.router.calls)) == (100, 1)
    node.call("DeleteRange", key=b"k0099")
    assert [node.call("Range", **ALL, count_only=True, revision=each).count for each in (0, 2)] == [99, 100]


def test_a_limit_does_not_change_the_count_of_a_range_in_a_txn_that_writes():
    found = filled(10).call("Txn", success=[put(b"a"), {"request_range": {**ALL, "limit": 2}}])
    assert found.responses[1].response_range.count == 10


def test_a_range_has_the_time_that_its_client_allows(small_pages, monkeypatch):
    node = filled(200)
    node.runtime.tick_s = 1.0
    assert node.call("Range", **ALL).count == node.call("Range", **ALL, timeout_s=200).count == 200
    assert refusal(node, "Range", **ALL, timeout_s=10) == (14, "request timed out")
    monkeypatch.setattr(reading, "READ_S_MAX", 10)
    assert refusal(node, "Range", **ALL, timeout_s=200) == (14, "request timed out")


def test_long_ranges_end_in_their_order_and_hold_nothing_while_they_wait(small_pages):
    node = filled(200)
    budget, ends = node.api.service.backend.answers, []

    def on_end(number, _):
        ends.append((number, len(node.router.calls), budget.held_bytes))

    calls = [
        LocalCall(node.port, "Range", pb.RangeRequest(**ALL), on_end=partial(on_end, n)) for n in range(40)
    ]
    node.runtime.turn()
    assert {len(each.result().kvs) for each in calls} == {200}
    numbers, read_counts, held_bytes = zip(*ends, strict=True)
    assert list(numbers) == list(range(40))
    assert read_counts[0] < read_counts[-1] / 3
    assert max(held_bytes) <= reading.RUNNING_MAX * 200 * (ranges.ROW_BYTES + 5)


def test_the_reads_of_clients_that_have_left_end_whether_they_run_or_wait(small_pages):
    node = filled(500)
    calls = [started(node, "Range", **ALL) for _ in range(10)]
    while len(node.router.calls) < 30:
        node.runtime._turns.pop(0)()
    for call in calls:
        call.call.abandon(1)
    node.runtime.run(1)
    assert (len(node.router.calls), node.runtime._timers) == (30, [])
    assert (node.etcd.service.keys.large_reads.running, node.api.service.backend.answers.held_bytes) == (
        {},
        0,
    )


@pytest.mark.parametrize("order", [tree.ASCENDING, tree.DESCENDING])
@pytest.mark.parametrize("target", [tree.BY_KEY, tree.BY_MOD, tree.BY_VERSION])
def test_sorting_in_steps_gives_the_same_order(monkeypatch, order, target):
    node = filled(150)
    whole = node.call("Range", **ALL, sort_order=order, sort_target=target)
    monkeypatch.setattr(ranges, "SORTED_AT_ONCE", 7)
    assert node.call("Range", **ALL, sort_order=order, sort_target=target) == whole


def test_only_serializable_reads_are_stale():
    node = filled(1)
    get = {"request_range": {"key": b"k", "serializable": True}}
    node.call("Range", key=b"k", serializable=True)
    node.call("Txn", success=[get])
    node.call("Range", key=b"k")
    node.call("Txn", success=[get], failure=[{"request_range": {"key": b"k"}}])
    node.call("Txn", compare=[{"key": b"k"}])
    assert [kind for kind, *_ in node.router.calls] == ["stale"] * 2 + ["linearizable"] * 3


# ---- one key -------------------------------------------------------------------------------------


@pytest.mark.parametrize("key", [b"k0000", b"absent"])
def test_one_key_needs_no_coroutine_and_is_answered_like_a_range_around_it(monkeypatch, key):
    node = filled(2, b"old")
    lease = node.call("LeaseGrant", TTL=60).ID
    node.call("Put", key=b"k0000", value=b"new", lease=lease)
    options = (
        {},
        {"serializable": True},
        {"revision": 2},
        {"limit": 1},
        {"count_only": True},
        {"keys_only": True, "sort_target": tree.BY_VALUE},
        {"min_mod_revision": 99},
    )
    wanted = [node.call("Range", key=key, range_end=key + b"\0", **each) for each in options]
    monkeypatch.delattr(dispatch, "then")
    assert [node.call("Range", key=key, **each) for each in options] == wanted
    assert node.call("Put", key=key).header.revision == wanted[0].header.revision + 1


def test_one_key_is_checked_like_any_request():
    node = filled(1, bytes(2000), etcd=EtcdSettings(answer_bytes_max=1024))
    assert refusal(node, "Put") == refusal(node, "Range") == (3, "key is not provided")
    assert "key_bytes_max" in refusal(node, "Put", key=bytes(Limits().key_bytes_max + 1))[1]
    assert "answer_bytes_max" in refusal(node, "Range", key=b"k0000")[1]
    assert refusal(node, "Range", key=b"k", revision=99, serializable=True)[0] == 11
    assert [kind for kind, *_ in node.router.calls] == ["linearizable", "stale", "linearizable"]


@pytest.mark.parametrize(("value_bytes", "query_count"), [(10, 2), (100_000, 2), (1_000_000, 4)])
def test_gets_of_one_turn_share_queries_and_keep_their_own_answers(value_bytes, query_count):
    """A query has 64 gets, and a page has room for four of the largest values."""
    node = filled(63, b"small")
    for number in range(64, 70):
        node.call("Put", key=b"k%04d" % number, value=bytes([number]) * value_bytes)
    keys = [b"k%04d" % number for number in range(70)]
    wanted = [node.call("Range", key=key, range_end=key + b"\0") for key in keys]
    node.router.calls.clear()
    gets = [started(node, "Range", key=key) for key in keys]
    node.runtime.turn()
    assert [get.result() for get in gets] == wanted
    assert [kind for kind, *_ in node.router.calls] == ["linearizable"] * query_count


@pytest.mark.parametrize("fields", [{"key": bytes(5000)}, {"revision": 99}, {"serializable": True}])
def test_a_get_with_options_or_a_huge_key_shares_no_query(fields):
    node = filled(1)
    plain = started(node, "Range", key=b"k0000")
    started(node, "Range", **{"key": b"k", **fields})
    node.runtime.turn()
    assert (plain.result().count, len(node.router.calls)) == (1, 2)


def test_gets_that_share_a_query_keep_their_own_deadlines():
    node = filled(1)
    router, began_s = node.router, node.runtime.now()
    held = router.held = []
    patient, hasty = (
        LocalCall(node.port, "Range", pb.RangeRequest(key=b"k0000"), timeout_s=s) for s in (3, 1)
    )
    node.runtime.run(2)
    router.fail[node.etcd.service.space.shard] = ReadTimeout("no quorum")
    held.pop()()
    assert (hasty.failure is not None, patient.is_ended) == (True, False)
    router.fail.clear()
    held.pop()()
    assert patient.result().count == 1
    assert router.deadlines[-2:] == [began_s + 1, began_s + 3]


def test_a_large_value_is_read_once():
    node = filled(1, bytes(100_000))
    assert (len(node.call("Range", key=b"k0000").kvs[0].value), len(node.router.calls)) == (100_000, 1)


@pytest.mark.parametrize("name", ["Put", "Range"])
def test_a_call_for_one_key_has_a_deadline_may_be_cancelled_and_is_logged_if_slow(name):
    node = filled(1)
    held = node.router.held = []
    cancelled, slow = (node.open(name, key=b"k", timeout_s=3) for _ in range(2))
    assert node.router.deadlines[-1] == node.runtime.now() + 3
    cancelled.cancel()
    node.runtime.run(2)
    while held:
        held.pop()()
    assert (len(cancelled.messages), len(slow.messages)) == (0, 1)
    [(_, logged)] = node.etcd.service.backend.activity.report().slow_requests
    assert (logged.operation, logged.status, logged.key) == (name, "OK", b"_etcd/{etcd}/k")


@pytest.mark.parametrize("name", ["Put", "Range"])
def test_a_bug_in_building_an_answer_fails_its_call_and_not_the_replica(name):
    node = filled(1)
    held = node.router.held = []
    call = node.open(name, key=b"k")
    node.port.headers = None
    held.pop()()
    assert call.failure.code == 13


# ---- limits --------------------------------------------------------------------------------------


def test_an_answer_above_the_limit_is_refused_by_name_and_frees_its_memory(small_pages):
    node = filled(100, bytes(100), etcd=EtcdSettings(answer_bytes_max=2_000))
    code, text = refusal(node, "Range", **ALL)
    assert (code, "etcd.answer_bytes_max" in text) == (3, True)
    assert node.api.service.backend.answers.held_bytes == 0
    assert len(node.call("Range", **ALL, keys_only=True).kvs) == 100
    assert len(node.call("Range", **ALL, limit=5, sort_order=tree.DESCENDING).kvs) == 5


def test_an_answer_of_very_many_tiny_keys_is_refused_by_name(small_pages, monkeypatch):
    node = filled(100, b"", etcd=EtcdSettings(answer_bytes_max=2_000))
    monkeypatch.setattr("kvstore.ports.etcd.service.ranges.KEYS_MAX", 50)
    assert "more than 50 keys" in refusal(node, "Range", **ALL, keys_only=True)[1]
    assert len(node.call("Range", **ALL, limit=20).kvs) == 20


def test_a_read_that_fails_frees_its_rows_without_a_garbage_collection(small_pages):
    node = filled(100, bytes(100), etcd=EtcdSettings(answer_bytes_max=2_000))
    gc.disable()
    try:
        assert node.open("Range", **ALL).failure.code == 3
        assert not any(
            type(each) is reading.Reading and each._backend is node.api.service.backend
            for each in gc.get_objects()
        )
    finally:
        gc.enable()


def test_a_large_answer_is_refused_while_others_fill_the_nodes_budget():
    node = filled(2, bytes(600_000))
    node.api.service.backend.answers.held_bytes = Limits().answers_bytes_max
    assert refusal(node, "Range", **ALL) == (8, "too many requests")
    assert node.call("Range", key=b"k0000").count == 1


def test_a_txn_that_has_written_never_claims_that_nothing_happened():
    node = filled(100, bytes(100), etcd=EtcdSettings(answer_bytes_max=2_000))
    success = [put(b"a"), {"request_range": {**ALL, "revision": 2}}]
    assert refusal(node, "Txn", success=success) == (14, "request timed out")
    assert node.call("Range", key=b"a").count == 1


def test_keys_are_limited_without_the_prefix_and_values_only_by_the_request():
    node = EtcdNode()
    key = b"k" * Limits().key_bytes_max
    node.call("Put", key=key, value=bytes(Limits().value_bytes_max + 1))
    assert "key_bytes_max" in refusal(node, "Put", key=key + b"k")[1]


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"success": [{"request_range": {"key": b"a", "sort_order": 3}}]}, "invalid sort option"),
        ({"compare": [{"key": b"a", "target": 5}]}, "the target of a compare must be from 0 to 4, got 5"),
        ({"compare": [{"key": b"a", "result": -1}]}, "the result of a compare must be from 0 to 3, got -1"),
        ({"failure": [{}]}, "key not found"),
        ({"failure": [{}] * 129}, "too many operations in txn request"),
        (
            {
                "success": [
                    {"request_txn": {"success": [{"request_txn": {"compare": [{"key": b"a"}] * 30}}] * 30}}
                ]
                * 30
            },
            "a txn request may have at most 10000 operations and compares in all",
        ),
    ],
)
def test_a_malformed_txn_is_refused(fields, text):
    assert refusal(EtcdNode(), "Txn", **fields) == (3, text)


def test_only_a_request_with_a_put_needs_disk_space():
    node = EtcdNode()
    node.call("DeleteRange", key=b"a")
    node.call("Txn", success=[{"request_delete_range": {"key": b"a"}}])
    node.call("Compact", revision=1)
    node.call("Txn", failure=[{"request_txn": {"success": [put(b"a")]}}])
    assert [commands.grows(each) for each in writes(node)] == [False] * 4 + [True]


# ---- grants --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "fields", "is_allowed"),
    few_rows(
        [
            ("Range", {"key": b"r/", "range_end": b"r0"}, True),
            ("Range", {"key": b"r/", "range_end": b"\0"}, False),
            ("Range", {"key": b"w/a"}, False),
            ("Put", {"key": b"w/a"}, True),
            ("Put", {"key": b"w/a", "prev_kv": True}, False),
            ("Put", {"key": b"r/a"}, False),
            ("DeleteRange", {"key": b"w/", "range_end": b"w0"}, True),
            ("DeleteRange", {"key": b"w/", "range_end": b"x"}, False),
            ("DeleteRange", {"key": b"w/a", "prev_kv": True}, False),
            ("Txn", {"compare": [{"key": b"r/a"}], "success": [put(b"w/a")]}, True),
            ("Txn", {"success": [{"request_txn": {"compare": [{"key": b"w/a"}]}}]}, False),
            ("Txn", {"failure": [{"request_txn": {"failure": [put(b"r/a")]}}]}, False),
            ("Compact", {"revision": 1}, False),
        ],
        3,
    ),
)
def test_every_part_of_a_request_needs_its_grant(name, fields, is_allowed):
    node = EtcdNode()
    add_user(node, "root", "admin")
    add_user(node, "ann", "etcd-read r/", "etcd-write w/")
    set_mode(node, "on")
    if is_allowed:
        node.call(name, token=token_of("ann"), **fields)
    else:
        assert refusal(node, name, token=token_of("ann"), **fields) == (7, "permission denied")


def test_a_read_that_has_waited_needs_its_grant_again():
    node = secured_etcd(ann=["etcd-read k"])
    node.call("Put", key=b"k", value=bytes(100_000), token=token_of("root"))
    held = node.router.held = []
    waiting = node.open("Range", key=b"k", token=token_of("ann"))
    waiting.has_room, node.router.held = False, None
    held.pop()()
    add_user(node, "ann", "etcd-read other", by="root")
    waiting.has_room = True
    node.runtime.run(1)
    assert waiting.failure.code == 7


# ---- identities ----------------------------------------------------------------------------------


def test_puts_of_one_turn_share_a_command_and_keep_their_own_answers():
    node = filled(1)
    calls = [started(node, "Put", key=b"a", lease=lease) for lease in (0, 9, 0)]
    node.runtime.turn()
    assert len(writes(node)) == 1
    assert [calls[at].result().header.revision for at in (0, 2)] == [3, 4]
    assert calls[1].failure.text == "etcdserver: requested lease not found"
    node.router.fail[node.etcd.service.space.shard] = NoLeader()
    calls = [started(node, "Put", key=b"a") for _ in range(2)]
    node.runtime.turn()
    assert [each.failure.text for each in calls] == ["etcdserver: no leader"] * 2


@pytest.mark.parametrize("prev_kv", [False, True])
def test_a_put_whose_answer_is_lost_in_a_split_is_applied_once(prev_kv):
    node = filled(1, shard_count=1)
    node.router.splits_unanswered = 4
    assert node.call("Put", key=b"k0000", prev_kv=prev_kv).prev_kv.version == prev_kv
    assert node.call("Range", key=b"k0000").kvs[0].version == 2


def test_a_lost_answer_that_was_too_large_to_keep_is_made_again_only_if_nothing_was_written():
    node = filled(1, bytes(20_000), shard_count=1)
    node.router.splits_unanswered = 2
    found = node.call("Txn", success=[{"request_range": ALL}], failure=[put(b"a")])
    assert len(found.responses[0].response_range.kvs[0].value) == 20_000
    node.router.splits_unanswered = 4
    assert refusal(node, "Put", key=b"k0000", prev_kv=True) == (14, "request timed out")
    assert node.call("Range", key=b"k0000").kvs[0].version == 2


def test_a_slow_write_does_not_fall_out_of_its_sessions_window():
    node = filled(1, sessions=Sessions(window=4), store=StoreLimits(session_window=4))
    held = node.router.held = []
    slow = node.open("Put", key=b"slow")
    node.router.held = None
    for _ in range(20):
        node.call("Put", key=b"a")
    held[0]()
    assert slow.result().header.revision == 23
    assert len({commands.decode(each)[0].session for each in writes(node)}) == 2
