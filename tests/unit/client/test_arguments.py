import math
from datetime import timedelta
from fractions import Fraction
from typing import Any

import pytest

from kvstore.client import Client, api_calls, arguments, op, when
from kvstore.client.batch import Batch
from kvstore.client.coordination import ClaimOptions, ClaimQueue, grant, lease_info
from kvstore.client.optimistic import OptimisticTxn
from kvstore.client.transactions import commit
from kvstore.client.transport.plan import LAST_ATTEMPT_S_MIN, time_limit_s
from kvstore.client.watching import optional_seconds, watched
from kvstore.errors import InvalidArgument

NO_TEXT = (5, 0, True, 3.5, None, [104, 105], {}, ("a", "b"), Fraction(1, 2))


@pytest.mark.parametrize("given", NO_TEXT, ids=repr)
def test_what_is_neither_text_nor_bytes_is_refused_wherever_a_value_is_taken(given: Any) -> None:
    for wrong in (
        lambda: op.put("k", given).as_call(),
        lambda: Batch().put("k", given),
        lambda: OptimisticTxn().put("k", given),
        lambda: when("k").value.eq(given),
        lambda: ClaimQueue.election("office", given),
    ):
        with pytest.raises(TypeError, match=f"text or bytes, not {type(given).__name__}"):
            wrong()


@pytest.mark.parametrize("given", NO_TEXT, ids=repr)
def test_what_is_neither_text_nor_bytes_is_refused_wherever_a_key_or_name_is_taken(given: Any) -> None:
    for wrong in (
        lambda: op.put(given, "v").as_call(),
        lambda: api_calls.get(given).as_call(),
        lambda: op.incr(given).as_call(),
        lambda: op.delete(given).as_call(),
        lambda: api_calls.explain(given),
        lambda: api_calls.wait_for(given, 0, 1.0),
        lambda: api_calls.delete_range(given),
        lambda: op.get(given),
        lambda: when(given),
        lambda: ClaimQueue.lock(given),
        lambda: lease_info(given),
    ):
        with pytest.raises(TypeError, match=f"text or bytes, not {type(given).__name__}"):
            wrong()


def test_a_number_is_no_prefix_of_every_key() -> None:
    for wrong in (
        lambda: api_calls.key_range(0, None, None),  # type: ignore[arg-type]
        lambda: api_calls.delete_range(0),  # type: ignore[arg-type]
        lambda: watched(None, 0, prev=False, from_=None, snapshot=False),  # type: ignore[arg-type]
    ):
        with pytest.raises(TypeError, match="prefix must be text or bytes, not int"):
            wrong()


def test_buffers_are_taken_for_their_bytes() -> None:
    assert op.put(bytearray(b"k"), memoryview(b"v")).as_call().body == b"v"
    assert op.put("k", memoryview(b"abcd")[::2]).as_call().body == b"ac"


def test_half_of_a_surrogate_pair_is_refused_without_being_shown() -> None:
    with pytest.raises(InvalidArgument, match="surrogate") as caught:
        op.put("k", "secret\ud800").as_call()
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("given", "seconds"),
    [(30, 30.0), (0.25, 0.25), ("30s", 30.0), ("750ms", 0.75), ("1.5m", 90.0), ("2h", 7200.0), ("7", 7.0),
     (timedelta(minutes=1), 60.0)],
)  # fmt: skip
def test_durations_are_those_of_the_api_and_of_python(given: Any, seconds: float) -> None:
    assert arguments.seconds(given, "ttl") == seconds
    assert op.put("k", "v", ttl=given).as_call().target == f"/v1/kv/k?ttl={round(seconds * 1000)}ms"


@pytest.mark.parametrize(
    "given", [0, -1, math.nan, math.inf, -math.inf, "0s", "soon", "1w", "-1s", "", timedelta(-1), 10**400]
)
def test_a_duration_that_cannot_be_meant_says_what_does(given: Any) -> None:
    for wrong in (
        lambda: op.put("k", "v", ttl=given),
        lambda: grant(given, None),
        lambda: ClaimOptions.of(given, None, 5.0, default_wait_s=5.0),
    ):
        with pytest.raises(InvalidArgument, match='ttl must be a duration.*"30s".*timedelta'):
            wrong()


@pytest.mark.parametrize("given", [True, None, [5], b"5s"], ids=repr)
def test_what_is_no_duration_is_named(given: Any) -> None:
    with pytest.raises(TypeError, match=f"not {type(given).__name__}"):
        arguments.seconds(given, "timeout")


def test_a_wait_may_be_zero_or_endless() -> None:
    assert ClaimOptions.of(10, 0, 5.0, default_wait_s=5.0).wait_s == 0
    assert ClaimOptions.of("10s", math.inf, 5.0, default_wait_s=5.0) == (10, math.inf, 5.0)
    with pytest.raises(InvalidArgument, match="wait"):
        ClaimOptions.of(10, math.nan, 5.0, default_wait_s=5.0)


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: op.incr("n", 2**70),
        lambda: op.incr("n", min=-(2**64)),
        lambda: op.incr("n", min=2, max=1),
        lambda: op.put("k", "v", if_revision=-1),
        lambda: op.get("k", revision=-1),
        lambda: api_calls.Pages(-1),
        lambda: when("k").version.ge(-1),
        lambda: op.put("k", "v", content_type="text/plain\r\nX-Other: 1"),
        lambda: api_calls.fetch("GET", "v1/cluster"),
        lambda: api_calls.fetch("GET", "/v1/a b"),
    ],
)
def test_values_out_of_range_are_refused(wrong: Any) -> None:
    with pytest.raises(InvalidArgument):
        wrong()


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: op.incr("n", "1"),  # type: ignore[arg-type]
        lambda: op.incr("n", 1.0),  # type: ignore[arg-type]
        lambda: op.incr("n", True),
        lambda: op.put("k", "v", if_revision="7"),  # type: ignore[arg-type]
        lambda: op.put("k", "v", lease=7),  # type: ignore[arg-type]
        lambda: api_calls.Pages("5"),  # type: ignore[arg-type]
        lambda: commit(when("k").absent(), [], []),
        lambda: commit([], [api_calls.get("k").as_call()], []),  # type: ignore[list-item]
        lambda: Batch().add("put"),  # type: ignore[arg-type]
        lambda: watched("k", None, prev=False, from_=7, snapshot=False),  # type: ignore[arg-type]
        lambda: Client(["127.0.0.1:7401"]),  # type: ignore[arg-type]
        lambda: Client("127.0.0.1:7401", timeout=None),  # type: ignore[arg-type]
    ],
)
def test_wrong_types_are_refused(wrong: Any) -> None:
    with pytest.raises(TypeError):
        wrong()


def test_a_deadline_is_checked_before_anything_is_sent() -> None:
    with Client("127.0.0.1:1", direct=False) as kv:
        for timeout in (math.nan, "soon"):
            with pytest.raises(InvalidArgument, match="timeout"):
                kv.get("k", timeout=timeout)


@pytest.mark.parametrize("left", [0, -1, -0.001, timedelta(-1)])
def test_a_deadline_of_the_callers_that_has_passed_leaves_one_quick_attempt(left: Any) -> None:
    assert time_limit_s(left) == LAST_ATTEMPT_S_MIN
    assert ClaimOptions.of(10, left, 5.0, default_wait_s=5.0).wait_s == 0
    assert optional_seconds(left) == 0


@pytest.mark.parametrize("name", ["KVCTL_ENDPOINTS", "KVCTL_TOKEN"])
@pytest.mark.parametrize("start", ["\ufeff", "\u201c", "\x80", "\x01", "\udcff"])
def test_a_variable_with_text_that_cannot_be_sent_is_refused_by_name(monkeypatch, name, start):
    monkeypatch.setenv("KVCTL_ENDPOINTS", "127.0.0.1:1")
    monkeypatch.setenv(name, f"{start}127.0.0.1:1")
    with pytest.raises(InvalidArgument, match=f"{name}: .*ASCII"):
        Client.from_env()
