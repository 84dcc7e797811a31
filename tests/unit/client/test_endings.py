"""A transaction or batch ends once, and a result in an `if` means what it looks like."""

# ruff: noqa: F811, PT012 - fixtures; what the end of a block raises is what these are about

from dataclasses import replace
from decimal import Decimal

import pytest

from kvstore.client import Client, Conflict, Leader, NotApplied, OutcomeUnknown, op, when
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import problem


def test_a_commit_inside_transact_is_applied_once_and_its_conflict_is_retried(kv, cluster):
    runs = []

    def pay(t):
        runs.append(t)
        t.put("account", str(int(t.get("account").value) - 30))
        if len(runs) == 1:
            cluster.ask("PUT", "/v1/kv/account", 500)
        t.commit()
        t.commit()

    kv.put("account", "1000")
    kv.transact(pay)
    assert (kv.get("account").text, len(runs)) == ("470", 2)
    for ended in runs:
        with pytest.raises(RuntimeError, match="the transaction has"):
            ended.delete("account")


def test_each_commit_sends_only_the_writes_since_the_last(kv):
    with kv.txn() as t:
        t.get_all("a", "gone")
        for key in "abcdef":
            t.put(key, "1")
        t.delete("gone")
        t.commit()
        t.put("a", t.get("a").text + t.get("b").text)
        t.commit()
        t.put("last", "1")
    found = [(item.text, item.version) for item in kv.get_all("a", "b", "last")]
    assert found == [("11", 2), ("1", 1), ("1", 1)]


def test_a_conflict_after_a_first_commit_does_not_run_the_function_again(kv):
    def pay(t):
        t.put("paid", "30")
        t.commit()
        kv.put("paid", "0")
        t.put("receipt", t.get("paid").value)

    with pytest.raises(OutcomeUnknown, match="has been committed"):
        kv.transact(pay)
    assert (kv.get("paid").version, kv.get("receipt")) == (2, None)


def test_a_function_that_fails_after_its_commit_is_not_reported_as_not_applied(kv):
    def pay(t):
        t.put("paid", "30")
        t.commit()
        kv.put("paid", "receipt", if_absent=True)

    with pytest.raises(OutcomeUnknown, match="has been committed") as caught:
        kv.transact(pay)
    assert isinstance(caught.value.__cause__, Conflict)
    assert kv.get("paid").version == 1


def test_a_conflict_that_the_block_swallows_is_raised_again_at_its_end(kv):
    with pytest.raises(Conflict), kv.txn() as t:
        t.put("b", str(t.get("a")))
        kv.put("a", "1")
        with pytest.raises(Conflict):
            t.commit()
    assert kv.get("b") is None


def test_a_commit_is_sent_again_only_if_it_was_certainly_not_applied(kv, cluster):
    t = kv.txn()
    t.put("a", "1")
    cluster.before = lambda seen: problem(507, "disk-full")
    with pytest.raises(NotApplied):
        t.commit()
    answers = iter([problem(504, "outcome-unknown"), problem(507, "disk-full")])
    cluster.before = lambda seen: next(answers, None) if seen.target == "/v1/txn" else None
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            t.commit()
    assert len(cluster.requests(path="/v1/txn")) == 3


def test_a_transaction_that_an_exception_ended_is_neither_read_nor_committed(kv):
    with pytest.raises(KeyError), kv.txn() as t:
        t.put("a", "1")
        raise KeyError
    for late in (t.commit, t.__enter__, lambda: t.get("a")):
        with pytest.raises(RuntimeError, match="without a commit"):
            late()
    assert kv.get("a") is None


def test_a_transaction_that_is_never_committed_warns():
    with Client("127.0.0.1:1") as kv, pytest.warns(RuntimeWarning, match="never committed"):
        kv.txn().put("a", "1")


def test_results_are_true_if_something_happened(kv):
    assert kv.commit([when("a").absent()], then=(op.put(key, "") for key in "ab"))
    assert not kv.commit([when("a").absent()], then=[op.put("a", "2")], otherwise=[op.get("a")])
    assert kv.get("a")
    assert kv.delete("b")
    assert not kv.delete("b")
    with pytest.raises(TypeError, match="test its `value`"):
        bool(kv.incr("zero", 0))


def test_what_is_no_answer_is_refused_in_an_if(kv):
    with kv.batch() as batch:
        missing = batch.get("a")
    for question in (missing, kv.scan(), kv.lock("a"), when("a").exists(), op.delete("a")):
        with pytest.raises(TypeError, match="neither true nor false: .* write `is None`"):
            bool(question)


def test_a_result_is_not_compared_with_text_bytes_or_a_number(kv):
    with kv.batch() as batch:
        pending = batch.incr("a")
    kv.queue("q").put("1")
    results = [
        *(kv.put("a", "0"), kv.incr("a"), kv.get("a"), Leader(b"ann", 1), kv.queue("q").peek()),
        *(kv.touch("a", None), kv.commit([when("a").exists()]), kv.delete("a")),
    ]
    with kv.queue("q").take() as job, kv.typed(int).live("a", default=1) as live:
        for result in (*results, pending, *(getattr(each, "target", each) for each in (job, live))):
            for plain in ("1", b"1", 1, 1.0, True, Decimal(1)):
                with pytest.raises(TypeError, match="never equals .*: compare its"):
                    assert plain != result
    for result in results:
        assert result == replace(result) not in (None, Leader(b"bob", 2))


@pytest.mark.parametrize("options", [{}, {"ttl": 600, "content_type": "a/b"}])
def test_items_of_one_write_are_equal_however_they_were_read(kv, options):
    kv.put("a", "1", **options)
    with kv.batch() as batch:
        pending = batch.get("a")
    items = [kv.get("a"), pending.result(), *kv.scan(), *kv.get_all("a"), kv.get("a", consistency="stale")]
    items.append(kv.put("a", "1", prev=True).prev)
    assert len(set(items)) == 1
    assert kv.get("a") != items[0]


@pytest.mark.parametrize("given", [None, "application/octet-stream"])
def test_a_get_always_has_a_media_type_to_serve_the_value_with(kv, given):
    """Flask and Django serve a response whose type is None as HTML."""
    kv.put("upload", "<script>", content_type=given)
    with kv.batch() as batch:
        pending = batch.get("upload")
    assert kv.get("upload").content_type == pending.result().content_type == "application/octet-stream"
