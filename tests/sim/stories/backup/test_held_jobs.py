"""Held jobs stay held in a copy. A hold that runs out because a switchover has closed the store does not use
up a delivery."""

import json

import msgspec
import pytest

from kvstore.backup.errors import CheckFailed
from kvstore.store.queues.layout import Hold, Layout, Summary, encoded
from tests.sim.stages.script import N1
from tests.sim.stages.standby import PACKED, Standby, content_of
from tests.sim.stages.two_sites import TwoSites


def take(site, name, ttl_s):
    return site.ask(N1, "POST", f"/v1/queues/{name}/take?ttl={ttl_s}&max_deliveries=1")


def close(sites):
    sites.on_request = lambda site, node, step: step == "close" and sites.mirror.kill()
    with pytest.raises(CheckFailed):
        sites.switchover().run(4.0)
    sites.on_request = lambda site, node, step: None


def check_holds(end):
    sites, ttls_s = TwoSites(), {"during": 3, "after": 12}
    for name, ttl_s in ttls_s.items():
        sites.source.json("POST", f"/v1/queues/{name}/items")
        assert take(sites.source, name, ttl_s).status == 200
    close(sites)
    site = end(sites)
    site.run(13.0)
    for name in ttls_s:
        assert site.ask(N1, "GET", f"/v1/queues/{name}/peek").status == 200, "a good job is given up"
        assert b'"deliveries":2' in take(site, name, 1).body
    sites.replay_steps()
    site.run(2.0)
    for name in ttls_s:
        assert take(site, name, 1).status == 204, "a later hold is excused too"
        assert site.json("GET", f"/v1/queues/{name}")["dead"] == 1


def test_after_a_cancelled_switchover():
    def cancel(sites):
        sites.switchover().cancel()
        return sites.source

    check_holds(cancel)


@pytest.mark.slow
def test_after_a_completed_switchover():
    def complete(sites):
        sites.mirror.restart()
        sites.switchover().run(30.0)
        return sites.standby

    check_holds(complete)


def test_a_worker_that_gives_up_need_not_know_of_the_switchover():
    sites = TwoSites()
    site = sites.source

    def give_up(taken):
        target = f"/v1/queues/q/{json.loads(taken.body)['token']}/release?lapsed=1"
        assert [site.ask(N1, "POST", target + more).status for more in ("&delay=1", "")] == [400, 200]
        return site.json("GET", "/v1/queues/q")["dead"]

    site.json("POST", "/v1/queues/q/items")
    taken = take(site, "q", 3)
    close(sites)
    sites.switchover().cancel()
    assert give_up(taken) == 0
    assert give_up(take(site, "q", 3)) == 1


def assert_held_for(site, seconds):
    site.run(seconds - 1)
    assert site.ask(N1, "POST", "/v1/queues/q/take").status == 204
    site.run(2)
    assert site.ask(N1, "POST", "/v1/queues/q/take").status == 200


def test_a_job_that_only_an_outage_has_kept_gets_a_whole_ttl_at_a_switchover():
    sites = TwoSites()
    sites.source.json("POST", "/v1/queues/q/items")
    sites.source.json("POST", "/v1/queues/q/take?ttl=5")
    sites.source.process(N1).runtime.paused_until = sites.monotonic() + 6
    sites.sleep(7)
    assert sites.source.json("GET", "/v1/queues/q")["held"] == 1
    sites.switchover().run(30.0)
    assert_held_for(sites.standby, 5)


def test_a_restore_gives_a_whole_ttl_to_a_hold_past_its_stored_deadline():
    site, keys, hold = Standby(nodes=1, shards=1), Layout(b"q"), Hold(bytes(12), 1, 5_000, 6_000)
    values = {keys.summary: encoded(Summary(2, 2, 1, hold.due_ms)), keys.item(1): b"job"}

    def send(**step):
        return content_of(site.ask(N1, "POST", "/v1/restore", msgspec.msgpack.encode(step), PACKED))

    own = send(step="begin", id=b"b", revision=1 << 30, clock_ms=20_000)["id"]
    send(step="keys", id=own, rows=[[key, value, None, None, None] for key, value in values.items()])
    send(step="holds", id=own, rows=[[keys.hold(1), encoded(hold), 9_000]])
    send(step="end", id=own)
    assert_held_for(site, 5)
