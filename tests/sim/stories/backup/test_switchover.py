"""A switchover loses no acknowledged write, wherever it is interrupted, and leaves one writable site."""

from contextlib import suppress
from unittest.mock import patch

import msgspec
import pytest

from kvstore.backup.errors import CheckFailed
from kvstore.backup.switchover import SOURCE, TARGET, TooLate
from kvstore.store.txn.ops import ASK, DECIDE
from kvstore.wire import peer
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.bank import JSON, incr, put
from tests.sim.stages.copied_standby import NAMES, etcd
from tests.sim.stages.redis_stages import OK, bulk
from tests.sim.stages.script import N1, N2, N3
from tests.sim.stages.two_sites import Interrupted, TwoSites

WAIT_S = 30.0
STEPS = ("close", "commit", "promote", "cancel", "reopen")
VICTIMS = ("kvctl", "node", "site", "mirror")


def repeated(sites, command):
    for _ in range(10):
        with suppress(Interrupted):
            return command(sites.switchover())
    raise AssertionError("the command never ends")


def run(switchover):
    return switchover.run(WAIT_S)


def closed(sites):
    """Begins a switchover whose mirror dies when the source closes."""
    sites.on_request = lambda site, node, step: step == "close" and sites.mirror.kill()
    with pytest.raises(CheckFailed):
        sites.switchover().run(4.0)
    sites.on_request = lambda site, node, step: None


def kill_at(sites, fatal_step, victim):
    """Returns a list that gets the step when the kill has happened."""
    kills = []

    def on_request(site, node, step):
        if step != fatal_step or kills:
            return
        kills.append(step)
        site.run(sites.rng.uniform(0, 0.03))
        if victim == "kvctl":
            raise Interrupted
        if victim == "mirror":
            sites.mirror.restart()
            return
        nodes = [node] if victim == "node" else sorted(site.cluster.processes)
        site.cut_power(*nodes)
        site.start(*nodes)

    sites.on_request = on_request
    return kills


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.slow if seed < 20 else pytest.mark.sim_long)
        for seed in range(200)
    ],
)
def test_a_kill_at_any_step_loses_no_transfer(seed):
    """Twenty seeds in a row have every pair of step and victim."""
    sites, step = TwoSites(seed, nodes=3), STEPS[seed % len(STEPS)]
    sites.is_loaded = True
    if step in ("cancel", "reopen"):
        closed(sites)
        sites.mirror.restart()
    kills = kill_at(sites, step, VICTIMS[seed % len(VICTIMS)])
    with suppress(Interrupted):
        sites.switchover().cancel() if step in ("cancel", "reopen") else run(sites.switchover())
    assert kills
    if sites.rng.random() < 0.5:
        sites.sleep(0.2)
        with suppress(TooLate):
            repeated(sites, lambda switchover: switchover.cancel())
            sites.check_transfers(sites.source)
            sites.is_loaded = True
    sites.replay_steps()
    repeated(sites, run)
    sites.replay_steps()
    sites.check_transfers(sites.standby)
    assert sites.is_writable(sites.standby)
    sites.source.check()
    sites.standby.check()


@pytest.mark.slow
def test_the_last_writes_arrive_also_if_they_change_no_revision():
    sites = TwoSites()

    def write_last(progress):
        if progress.startswith("closing"):
            sites.mirror.restart()
            sites.source.json("POST", "/v1/leases", {"id": "last", "ttl": "1h"})
            sites.source.json("PUT", "/v1/quotas/last", {"prefix": "q/", "max_keys": 1})

    run(sites.switchover(write_last))
    for kind in ("leases", "quotas"):
        assert sites.standby.json("GET", f"/v1/{kind}")[kind], "an acknowledged write is lost"
    assert sites.standby.put(N1, "k", "v").status == 201
    run(sites.switchover())
    with pytest.raises(TooLate):
        sites.switchover().cancel()
    assert sites.source.put(N1, "k", "v").status == 409


@pytest.mark.slow
def test_the_last_cut_waits_for_a_prepared_transaction():
    sites = TwoSites(nodes=3)
    source = sites.source
    source.lead(N1, 0)
    source.lead(N2, 1)
    source.hold(
        lambda _, __, message: (
            isinstance(message, peer.ForwardWrite)
            and msgspec.msgpack.decode(message.command)[1][0] in (DECIDE, ASK)
        )
    )
    sites.send(source, N3, "POST", "/v1/txn", {"then": [put(name, "v") for name in NAMES]})
    with suppress(CheckFailed):
        sites.switchover().run(4.0)
    assert source.replica(N1).machine.intents.prepared_count
    source.mend()
    run(sites.switchover())
    assert source.listed() == dict.fromkeys(NAMES, "v")
    assert sites.standby.listed() == source.listed(), "a committed transaction is lost"


@pytest.mark.slow
def test_a_closed_source_refuses_writes_and_expires_nothing_until_it_is_reopened():
    sites = TwoSites()
    source = sites.source
    assert source.say(N1, "SET r v") == OK
    source.json("POST", "/v1/leases", {"id": "l", "ttl": "5s"})
    source.ask(N1, "PUT", "/v1/kv/timed?ttl=5s", b"v")
    closed(sites)
    source.split(4)
    source.cut_power(N1)
    source.start(N1)
    sites.sleep(6.0)
    for method, target, content in (
        ("PUT", "/v1/kv/k", "2"),
        ("DELETE", "/v1/kv/timed", None),
        ("POST", "/v1/txn", {"then": [put(name, "2") for name in NAMES]}),
        ("PUT", "/v1/leases/l/keepalive", None),
        ("POST", "/v1/locks/a", {"ttl": "10s"}),
        ("POST", "/v1/queues/q/items", "job"),
        ("PUT", "/v1/quotas/q", {"prefix": "q/", "max_keys": 1}),
    ):
        assert "a switchover to" in source.json(method, target, content).get("detail", ""), "not refused"
    assert "a switchover to" in etcd(source, "Put", key=b"a").failure.text
    assert source.say(N1, "SET r 2").startswith(b"-READONLY ")
    assert (source.say(N1, "GET r"), source.listed()) == (bulk("v"), {"timed": "v"})
    assert "switchover" in [each["name"] for each in source.json("GET", "/v1/cluster")["troubles"]]
    assert (
        source.ask(N1, "GET", "/readyz").status == source.ask(N1, "POST", "/v1/backup?format=3").status == 200
    )
    assert (sites.switchover().cancel(), sites.switchover().cancel()) == (True, False)
    sites.sleep(1.0)
    assert (source.say(N1, "SET r 2"), source.listed()) == (OK, {})
    assert source.json("GET", "/v1/cluster")["troubles"] == []


def test_the_retry_of_an_applied_write_gets_its_result_from_a_closed_source():
    sites = TwoSites()

    def add(names):
        body = msgspec.json.encode({"then": [incr(name, 1) for name in names]})
        response = sites.source.ask(N1, "POST", "/v1/txn", body, JSON | {"Idempotency-Key": f"k{len(names)}"})
        return response.status, msgspec.json.decode(response.body).get("results")

    first = [add(NAMES[:1]), add(NAMES)]
    closed(sites)
    assert [add(NAMES[:1]), add(NAMES), add(NAMES[:2])] == [*first, (409, None)]


@pytest.mark.slow
def test_late_steps_of_a_cancelled_switchover_do_nothing():
    sites = TwoSites()
    closed(sites)
    sites.switchover().cancel()
    sites.mirror.restart()
    sites.sleep(8.0)
    for site, method, target, body in sites.requests:
        if body and body["step"] in ("close", "commit"):
            site.json(method, target, body)
    assert not sites.standby.json("GET", TARGET)["promoted"], "two writable sites"
    assert sites.source.put(N1, "k", "v").status == 201


@pytest.mark.slow
def test_a_split_during_the_wait_does_not_hide_the_last_cut():
    sites = TwoSites()
    sites.is_loaded = True

    def split(site, node, step):
        if step == "commit":
            sites.on_request = lambda site, node, step: None
            sites.mirror.kill()
            sites.source.split(4)
            sites.mirror.restart()

    sites.on_request = split
    run(sites.switchover())
    sites.check_transfers(sites.standby)


def test_the_source_stays_open_if_the_switchover_cannot_succeed():
    sites = TwoSites()
    sites.mirror.kill()
    with pytest.raises(CheckFailed, match="no new cuts"):
        sites.switchover().run(3.0)
    step = {"step": "close", "source_id": "5f", "target_id": "6f", "number": 1, "target": "lyon"}
    assert sites.source.json("POST", SOURCE, step)["reason"] == "other-cluster"
    sites.standby.promote()
    sites.is_writable = lambda site: False
    with pytest.raises(TooLate, match="may lack"):
        run(sites.switchover())
    assert sites.source.put(N1, "k", "v").status == 201


def fill_standby(sites, *nodes):
    for node in nodes:
        leave_free(sites.standby.cluster, node, sites.standby.cluster.config.storage.free_bytes_min - 1)
    sites.sleep(3.0)


@pytest.mark.slow
def test_a_full_standby_is_refused_until_it_has_room():
    sites, progress = TwoSites(), []
    fill_standby(sites, N1)
    with suppress(CheckFailed):
        run(sites.switchover(progress.append))
    assert sites.is_writable(sites.source) or sites.standby.put(N1, "k", "v").status == 201, (
        "no writable site"
    )
    assert progress == []
    leave_free(sites.standby.cluster, N1, 1 << 40)
    sites.sleep(3.0)
    run(sites.switchover())
    assert sites.standby.put(N1, "k", "v").status == 201


@pytest.mark.slow
@pytest.mark.parametrize(("moment", "is_closed"), [("mirror", False), ("closing", True)])
def test_a_standby_that_fills_during_the_switchover_is_not_promoted(moment, is_closed):
    sites = TwoSites()
    with pytest.raises(CheckFailed, match="no room for writes: n1"):
        run(sites.switchover(lambda progress: moment in progress and fill_standby(sites, N1)))
    assert sites.switchover().cancel() == is_closed
    assert sites.source.put(N1, "k", "v").status == 201


@pytest.mark.slow
def test_one_full_disk_of_three_is_a_warning_while_the_other_nodes_run():
    sites = TwoSites(nodes=3)
    fill_standby(sites, N2)
    sites.standby.kill(N3)
    sites.sleep(4.0)
    with pytest.raises(CheckFailed, match="no room for writes: n2"):
        run(sites.switchover())
    sites.standby.start(N3)
    sites.sleep(4.0)
    run(sites.switchover())
    assert ["the disk of n2" in each for each in sites.warnings] == [True]
    assert sites.standby.put(N1, "k", "v").status == 201


@pytest.mark.slow
@pytest.mark.parametrize("with_ports", [["source"], ["standby"], ["source", "standby"]])
def test_a_port_that_only_the_source_has_is_named_before_it_closes(with_ports):
    sites, warned = TwoSites(with_ports=with_ports), []
    run(sites.switchover(lambda progress: "closing" in progress and warned.extend(sites.warnings)))
    assert ["`resp`" in each for each in warned] == ([True] if with_ports == ["source"] else [])


def test_a_source_that_was_reopened_without_its_standby_is_not_reported_as_switched():
    sites = TwoSites()
    run(sites.switchover())
    sites.is_writable = lambda site: False
    assert sites.switchover().cancel_alone()
    with pytest.raises(TooLate, match="reopened"):
        run(sites.switchover())
    assert sites.source.put(N1, "k", "v").status == 201


@pytest.mark.slow
def test_a_closed_source_refuses_the_pops_that_already_wait():
    sites = TwoSites(nodes=3)
    source = sites.source
    assert source.say(N1, "XGROUP CREATE s g $ MKSTREAM") == OK
    pops = [source.block(node, "BLPOP jobs 0") for node in (N1, N2, N3)]
    pops.append(source.block(N2, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"))
    reader = source.block(N2, "XREAD BLOCK 0 STREAMS s $")
    closed(sites)
    assert all(source.replies(each, 5.0)[0].startswith(b"-READONLY ") for each in pops)
    sites.switchover().cancel()
    source.say(N1, "XADD s * field later")
    assert bulk("later") in source.replies(reader)[0]


def test_a_switchover_that_another_operator_overtakes_succeeds_too():
    sites = TwoSites()
    run(sites.switchover(lambda progress: "mirror" in progress and run(sites.switchover())))
    assert sites.standby.put(N1, "k", "v").status == 201


def test_a_switchover_that_another_operator_cancels_leaves_the_source_open():
    sites = TwoSites()
    switchover = sites.switchover(lambda progress: "last cut" in progress and sites.switchover().cancel())
    with pytest.raises(CheckFailed, match="cancelled meanwhile"):
        run(switchover)
    assert not switchover.may_be_closed
    assert sites.source.put(N1, "k", "v").status == 201


def test_a_repeated_switchover_keeps_writes_waiting_only_for_the_last_cut():
    sites, progress = TwoSites(), []
    closed(sites)
    sites.mirror.restart()
    run(sites.switchover(progress.append))
    assert progress[0].startswith("closing")
    assert sites.standby.put(N1, "k", "v").status == 201


@pytest.mark.slow
def test_the_new_site_opens_only_when_the_old_holders_have_lost_their_locks():
    sites = TwoSites()
    until = sites.monotonic() + 12.0
    for name in NAMES:
        assert "fence" in sites.source.json(
            "POST", f"/v1/locks/{name}", {"ttl": "12s" if name == "k9" else "3s"}
        )
    with patch("kvstore.store.locks.queries.PAGE_RECORDS", 3):
        with pytest.raises(CheckFailed, match="a lock or election is held"):
            sites.switchover().run(5.0)
        assert sites.source.put(N1, "k", "v").status == 201
        run(sites.switchover())
    assert until <= sites.monotonic() < until + 2.0


def test_held_locks_can_be_ignored():
    sites = TwoSites()
    old = sites.source.json("POST", "/v1/locks/job", {"ttl": "60s"})
    sites.switchover().run(5.0, ignores_locks=True)
    assert sites.standby.json("POST", "/v1/locks/job", {"ttl": "60s"})["fence"] > old["fence"]


@pytest.mark.slow
@pytest.mark.parametrize("other", ["cancel", "cancel_alone", "close"])
def test_a_switchover_that_loses_its_barrier_while_it_waits_for_locks_ends_without_promoting(other):
    sites = TwoSites()
    until = sites.monotonic() + 20.0
    assert "fence" in sites.source.json("POST", "/v1/locks/job", {"ttl": "20s"})

    def interfere():
        if other == "close":
            step = next(body for *_, body in sites.requests if body)
            assert sites.source.json("POST", SOURCE, {**step, "number": step["number"] + 1})["ends"]
        else:
            assert getattr(sites.switchover(), other)()

    with pytest.raises(CheckFailed, match="cancelled meanwhile, or another has begun"):
        run(sites.switchover(lambda progress: "held locks" in progress and interfere()))
    assert sites.monotonic() < until - 10.0
    assert sites.standby.put(N1, "k", "v").status == 409
