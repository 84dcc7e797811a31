"""Both clients follow their endpoint to another cluster, with their calls, watches, locks and leases."""

import asyncio
import inspect
from contextlib import closing
from types import SimpleNamespace

import pytest

from kvstore.client import AsyncClient, Client, Resynced
from kvstore.client.transport import sites
from kvstore.errors import LockLost, OutcomeUnknown, ReadOnly
from tests.support.live_cluster import Drop, LiveCluster
from tests.support.store_states import closed
from tests.support.switchboard import Switchboard

WAIT_S = 30


@pytest.fixture
def two(monkeypatch):
    monkeypatch.setattr(sites, "ANSWER_S", WAIT_S)
    with LiveCluster() as old, LiveCluster(seed=2) as new, closing(Switchboard(old.endpoints[0])) as balancer:
        yield SimpleNamespace(
            old=old,
            new=new,
            address=balancer.address,
            switch=lambda: setattr(balancer, "target", new.endpoints[0]),
        )


@pytest.fixture
def _hurried(monkeypatch):
    for name in ("routes.SURVEY_S", "sites.TICK_S", "probes.TICK_S"):
        monkeypatch.setattr(f"kvstore.client.transport.{name}", 0.05)


@pytest.fixture(params=[Client, AsyncClient])
async def connect(request, two):
    made = []

    def connect(**options):
        made.append(request.param(two.address, timeout=WAIT_S, **options))
        return made[-1]

    yield connect
    for each in made:
        await done(each.close())


async def done(result):
    return await result if inspect.isawaitable(result) else result


@pytest.mark.slow
@pytest.mark.parametrize("direct", [True, False])
async def test_a_refused_write_goes_on_to_the_new_site(two, connect, direct):
    kv = connect(direct=direct)
    await done(kv.put("first", "v"))
    with closed(two.old):
        with pytest.raises(ReadOnly):
            await done(kv.put("refused", "v"))
        two.switch()
        await done(kv.put("second", "v"))
    assert (list(two.old.keys), list(two.new.keys)) == ([b"first"], [b"second"])


async def test_so_do_writes_that_share_a_request(two):
    async with AsyncClient(two.address, timeout=WAIT_S) as kv:
        await kv.put("first", "v")
        with closed(two.old):
            two.switch()
            await asyncio.gather(*(kv.incr(f"k{number}") for number in range(20)))
    assert two.old.requests("POST", "/v1/batch")
    assert [item.text for item in two.new.keys.values()] == ["1"] * 20


@pytest.mark.parametrize("direct", [True, False])
async def test_a_write_whose_answer_is_lost_does_not_reach_the_new_site(two, connect, direct):
    def lose(seen):
        two.switch()
        raise Drop

    kv = connect(direct=direct)
    await done(kv.get("count"))
    two.old.after = lose
    with pytest.raises(OutcomeUnknown, match="another cluster"):
        await done(kv.incr("count"))
    assert (two.old.keys[b"count"].text, await done(kv.get("count"))) == ("1", None)


@pytest.mark.usefixtures("_hurried")
async def test_an_idle_watch_resyncs(two, connect):
    two.new.fill({b"new": b"v"})
    watch = connect().watch(prefix="", snapshot=True, timeout=WAIT_S)
    take = anext if hasattr(watch, "__anext__") else next
    assert (await done(take(watch))).items == ()
    two.switch()
    change = await done(take(watch))
    assert (type(change), [item.key for item in change.items]) == (Resynced, [b"new"])
    two.new.fill({b"later": b"v"})
    assert (await done(take(watch))).key == b"later"
    watch.close()


@pytest.mark.usefixtures("_hurried")
async def test_a_lock_is_lost_before_its_next_renewal_and_a_lease_goes_on(two, connect):
    kv = connect()
    lease, held = await done(kv.grant(600)), await done(kv.lock("a", ttl=600).acquire())
    two.new.ask("POST", "/v1/leases", {"id": lease.id, "ttl": "600s"})
    two.switch()
    async with asyncio.timeout(WAIT_S):
        await done(held.lost.wait(WAIT_S) if isinstance(kv, Client) else held.lost.wait())
    with pytest.raises(LockLost, match="another cluster"):
        await done(held.release())
    assert await done(lease.keep_alive()) > 0
    assert two.new.requests("PUT", "/v1/leases")


@pytest.mark.usefixtures("_hurried")
async def test_a_wait_for_a_lock_goes_on_at_the_new_site(two, connect):
    two.old.ask("POST", "/v1/locks/a", {"ttl": "600s"})
    two.old.before = lambda seen: two.switch() if seen.method == "POST" else None
    held = await done(connect().lock("a", wait=WAIT_S).acquire())
    assert two.new.ask("GET", "/v1/locks/a")["fence"] == held.fence
    await done(held.release())


def test_lead_knows_its_cluster_under_another_address_and_no_other(two):
    with (
        Client(*two.old.endpoints) as kv,
        Client(two.address, direct=False) as same,
        Client(*two.new.endpoints) as other,
    ):
        attempts = [(two.new, other), (two.old, same)]

        def job(_):
            cluster, client = attempts.pop()
            with closed(cluster), pytest.raises(ReadOnly) as refusal:
                client.put("k", "v")
            raise refusal.value

        with pytest.raises(ReadOnly):
            kv.lead("a", job)
        assert attempts == []
