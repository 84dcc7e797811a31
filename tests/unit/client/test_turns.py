"""After a conflict, `transact` waits for its turn."""

# ruff: noqa: F811 - the fixtures are imported

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import msgpack
import pytest

from kvstore.base.encoding.api import TURN_S
from kvstore.client import Client, Conflict, op
from kvstore.client import turn as turn_module
from kvstore.client.transactions import Runs
from kvstore.client.turn import BUSY_S, HASTY_RUNS_MAX, PATIENCE, READER_TRIES, Turn
from kvstore.placement import turn_key
from tests.support.either_client import cluster, kv  # noqa: F401
from tests.support.live_cluster import LiveCluster
from tests.support.processes import until


def function():
    """Stands for a transaction's function."""


def lose(attached, body=function, written=(b"a",)):
    turn = Turn(attached, body, "id", 0.0, 4.0)
    turn.on_loss([b"a"], written, 0.1)
    return turn


def is_busy(attached, body=function, now=0.0):
    return Turn(attached, body, "id", now, 4.0).is_due([b"a"], now)


def test_a_loss_by_a_written_key_leads_to_a_turn_and_no_pause():
    turn = lose({})
    assert turn.replaces_pause
    assert turn.is_due([b"other"], 1.0)
    assert turn.asking(1.0) == {"id": "id.0", "keys": [b"a"], "wait_ms": (4.0 * PATIENCE - 1.0) * 1000}


@pytest.mark.parametrize(("spent_s", "is_due"), [(0.09 * READER_TRIES, False), (0.11 * READER_TRIES, True)])
def test_a_reader_takes_a_turn_only_after_many_lengths_of_its_run(spent_s, is_due):
    turn = Turn({}, function, "id", 0.0, 4.0)
    turn.run_began_at = spent_s - 0.1
    turn.on_loss([b"a"], (), spent_s)
    assert turn.is_due([b"a"], spent_s) == is_due


def test_a_function_that_outlasts_a_turn_takes_none():
    lose(attached := {}).finish([b"a"], 0.0)
    turn = Turn(attached, function, "id", 0.0, 4.0)
    assert turn.is_due([b"a"], 0.0)
    turn.on_loss([b"a"], [b"a"], TURN_S)
    assert (turn.replaces_pause, turn.is_due([b"a"], TURN_S)) == (False, False)


def test_losses_that_the_turn_does_not_prevent_lead_to_pauses():
    turn, hurries = lose({}), []
    for _ in range(HASTY_RUNS_MAX + 1):
        turn.on_loss([b"a"], [b"a"], 0.1)
        hurries.append(turn.replaces_pause)
    assert hurries == [True] * HASTY_RUNS_MAX + [False]


def test_without_turns_the_runs_pause():
    unnamed = Turn({}, function, "id", 0.0, 4.0)
    unnamed.on_loss([], [b"a"], 0.1)
    assert (unnamed.replaces_pause, unnamed.is_due([b"a"], 0.0)) == (False, False)
    denied = lose({})
    denied.on_answer(is_held=False, has_waited=False, now=0.0)
    denied.on_loss([b"a"], [b"a"], 0.1)
    assert not denied.replaces_pause


def test_a_call_that_has_waited_in_vain_runs_only_once_more():
    runs = Runs(4.0, turn := lose({}))
    turn.on_answer(is_held=False, has_waited=True, now=3.0)
    with pytest.raises(Conflict):
        runs.pause_s(Conflict("lost"), 3.01, 0.0)


def test_a_key_stays_busy_for_the_function_that_has_written_it():
    lose(attached := {}, partial(function)).finish([b"a"], 0.0)
    assert is_busy(attached)
    assert not is_busy(attached, lambda: None)
    assert not is_busy(attached, now=BUSY_S)


@pytest.mark.parametrize(
    ("has_waited", "written", "stays_busy"), [(True, [b"a"], True), (False, [b"a"], False), (True, [], False)]
)
def test_only_waiting_and_writing_keep_a_key_busy(has_waited, written, stays_busy):
    lose(attached := {}).finish([b"a"], 0.0)
    turn = Turn(attached, function, "id", 1.0, 4.0)
    assert turn.is_due([b"a"], 1.0)
    turn.asking(1.0)
    turn.on_answer(is_held=True, has_waited=has_waited, now=1.0)
    turn.finish(written, 1.0)
    assert is_busy(attached, now=BUSY_S + 0.5) == stays_busy


def test_rivals_meet_at_their_hash_tag_or_at_the_first_shard():
    assert turn_key([b"x/{a}/1", b"{a}2"]) == b"{a}"
    assert turn_key([b"{a}1", b"{b}1"]) == turn_key([b"{a}1", b"a"]) == turn_key([b"a"]) == b""


def turns_in(cluster):
    bodies = (msgpack.unpackb(seen.body) for seen in cluster.requests("POST", "/v1/txn"))
    return [body["turn"] for body in bodies if "turn" in body]


@pytest.mark.parametrize("ending", ["commit", "return", "raise"])
def test_every_end_of_the_call_gives_the_turn_back(kv, cluster, ending, monkeypatch):
    runs = []
    monkeypatch.setattr(turn_module, "TURN_S", 600.0)  # No run is slow, whatever the machine.

    def body(t):
        runs.append(t.get("a"))
        if len(runs) == 1:
            cluster.fill({b"a": b"1"})
        elif ending == "raise":
            raise LookupError
        elif ending == "return":
            return
        t.put("a", "2")

    if ending == "raise":
        with pytest.raises(LookupError):
            kv.transact(body)
    else:
        kv.transact(body)
    until(lambda: len(turns_in(cluster)) == 2)
    taken, ended = turns_in(cluster)
    assert taken.pop("wait_ms") > 0
    assert taken == ended == {"id": taken["id"], "keys": [b"a"]}


@pytest.mark.parametrize("direct", [True, False], ids=["by the routes", "through any node"])
def test_rivals_lose_no_transfer(direct):
    threads, calls = 6, 5

    def transfer(t):
        for key, item, by in zip(keys, t.get_all(*keys), (-1, 1), strict=True):
            t.put(key, str(int(item.value) + by))

    with LiveCluster(3) as cluster, Client(*cluster.endpoints, timeout=600, direct=direct) as kv:
        keys = cluster.key_of_shard(1), cluster.key_of_shard(2)
        kv.commit([], [op.put(key, "0") for key in keys])
        with ThreadPoolExecutor(threads) as pool:
            [*pool.map(kv.transact, [transfer] * threads * calls)]
        assert [int(item.value) for item in kv.get_all(*keys)] == [-threads * calls, threads * calls]
