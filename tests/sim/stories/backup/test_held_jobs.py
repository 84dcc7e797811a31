"""A hold that runs out because a switchover has closed the store does not use up a delivery."""

import json

import pytest

from kvstore.backup.errors import CheckFailed
from tests.sim.stages.script import N1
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
