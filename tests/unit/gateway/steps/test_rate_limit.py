"""The gateway's rate limits: by address, by token, and by the policies of the cluster."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from kvstore.gateway.call import Principal
from kvstore.gateway.store import Store
from kvstore.gateway.tokens import hash_of, parse_record
from tests.support.gateway import backend, gateway, to
from tests.support.http_socket import get, problem_of, status_of, until
from tests.support.live_cluster import LiveCluster, problem

SECRET = "kvg_0123456789abcdef"


@pytest.fixture
def cluster():
    with LiveCluster(1) as made:
        yield made


@asynccontextmanager
async def limited(cluster, auth="token"):
    store = Store(cluster.endpoints)
    try:
        async with backend() as behind:
            config = to(behind.url).replace("auth: none", f"auth: {auth}")
            async with gateway(config, store=store) as running:
                running.behind = behind
                running.store = store
                yield running
    finally:
        await store.close()


def put_token(cluster, **fields):
    made = parse_record({"api_key": SECRET, "allowed_routes": ["/*"], **fields})
    document = {name: getattr(made, name) for name in made.__struct_fields__}
    cluster.fill({made.key.encode(): json.dumps(document).encode()})


async def ask(running, line="POST /api/x"):
    head = f"{line} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n"
    return await running.exchange(f"{head}Authorization: Bearer {SECRET}\r\n\r\n".encode())


@pytest.mark.slow
async def test_gateways_share_the_limit_of_a_token_exactly(cluster):
    put_token(cluster, rate_limit=20, period="hour")
    async with limited(cluster) as one, limited(cluster) as other:
        answers = await asyncio.gather(*(ask(each) for each in (one, other) * 20))
        assert sorted(map(status_of, answers)) == [200] * 20 + [429] * 20
        assert len(one.behind.requests) + len(other.behind.requests) == 20
        refused = await ask(one)
        assert problem_of(refused)["violated-policies"] == ["token"]
        assert b"Retry-After: 36" in refused
        assert b'RateLimit-Policy: "token";q=20;w=3600\r\n' in refused


async def test_policies_and_token_are_charged_together_or_not_at_all(cluster):
    put_token(cluster, rate_limit=3, period="hour")
    cluster.put_policy("writes", {"by": "key", "rate": "1/hour", "endpoints": ["POST /*"]})
    async with limited(cluster) as running:
        assert [status_of(await ask(running)) for _ in range(3)] == [200, 429, 429]
        answered = await ask(running, "HEAD /")
        assert status_of(answered) == 200
        assert b'RateLimit: "token";r=1;' in answered


async def test_what_no_policy_counts_asks_the_cluster_for_nothing(cluster):
    put_token(cluster)
    async with limited(cluster) as running:
        running.store.limiter.start()
        await until(lambda: running.store.limiter.has_policies)
        assert [status_of(await ask(running)) for _ in range(3)] == [200] * 3
        assert not cluster.limit_requests


async def test_in_an_outage_the_limit_of_a_token_is_enforced_locally(cluster, caplog, monkeypatch):
    put_token(cluster, rate_limit=5, period="hour")
    async with limited(cluster) as running:
        await ask(running)
        async with asyncio.timeout(10):
            while not running.store.tokens.peek(f"_gateway/tokens/{hash_of(SECRET)}")[1]:
                await asyncio.sleep(0.005)
        await ask(running)
        cluster.before = lambda seen: problem(503, "unavailable")
        monkeypatch.setattr("kvstore.apps.breaker.ELECTION_S", 0.2)
        monkeypatch.setattr("kvstore.apps.breaker.SILENCE_S", 0.2)
        assert [status_of(await ask(running)) for _ in range(7)] == [200] * 5 + [429] * 2
        assert caplog.text.count("the store did not answer a limit check") == 1


async def test_the_log_says_why_a_token_cannot_be_looked_up(cluster, caplog):
    cluster.before = lambda seen: problem(503, "unavailable")
    async with limited(cluster) as running:
        running.store.kv._driver.timeout_s = 0.2
        assert status_of(await ask(running)) == 503
    assert "a request to the store failed: " in caplog.text


@pytest.mark.slow
async def test_the_log_says_when_an_outage_begins_and_ends_without_any_request(cluster, caplog, monkeypatch):
    monkeypatch.setattr("kvstore.gateway.store.HEALTH_S", 0.2)
    caplog.set_level("INFO")
    cluster.before = lambda seen: problem(503, "unavailable")
    async with limited(cluster) as running:
        watching = asyncio.ensure_future(running.store.watch_health())
        await until(lambda: "the store cannot be used: " in caplog.text)
        cluster.before = None
        await until(lambda: "the store answers again" in caplog.text)
        watching.cancel()


async def test_a_claim_with_half_of_a_surrogate_pair_is_served_and_counted(cluster):
    class Odd:
        def verify(self, token, now_s):
            return Principal("ann \ud83d", "jwt", tier="\ud83d", country="\ud83d")

    cluster.put_policy("users", {"by": "user", "rate": "1/hour"})
    store = Store(cluster.endpoints)
    async with backend() as behind:
        config = (
            to(behind.url).replace("auth: none", "auth: jwt")
            + "jwt: {keys: keys.json, issuer: id, audience: api}\n"
        )
        async with gateway(config, jwt=Odd(), store=store) as running:
            statuses = [status_of(await ask(running)) for _ in range(2)]
    await store.close()
    assert statuses == [200, 429]


async def test_a_user_is_named_with_the_issuer_only_if_there_are_several(cluster):
    issuers = ["https://a", "https://a", "https://b", "https://b", "", ""]

    class EachIssuer:
        def verify(self, token, now_s):
            return Principal("ann", "jwt", issuer=issuers.pop(0))

    rates = {"user:https://b#ann": 2, "user:ann": 2}
    cluster.put_policy("users", {"by": "user", "rate": "1/hour", "rates": rates})
    store = Store(cluster.endpoints)
    async with backend() as behind:
        config = (
            to(behind.url).replace("auth: none", "auth: jwt")
            + "jwt: {keys: keys.json, issuer: id, audience: api}\n"
        )
        async with gateway(config, jwt=EachIssuer(), store=store) as running:
            statuses = [status_of(await ask(running)) for _ in range(6)]
    await store.close()
    assert statuses == [200, 429, 200, 200, 200, 200]


@pytest.mark.slow
async def test_policies_that_are_closed_in_an_outage_refuse(cluster):
    cluster.put_policy("all", {"by": "all", "rate": "100/hour", "on_outage": "closed"})
    async with limited(cluster, "none") as running:
        assert status_of(await ask(running)) == 200
        cluster.before = lambda seen: problem(503, "unavailable")
        running.store.kv._driver.timeout_s = 0.2
        refused = await ask(running)
        assert (status_of(refused), problem_of(refused)["code"]) == (503, "store-unavailable")


async def test_an_address_is_limited_before_authentication():
    async with backend() as behind:
        config = to(behind.url) + "address_limit: 2/hour\ntrusted_proxies: [127.0.0.1]\n"
        async with gateway(config) as running:

            async def ask_from(address):
                sent = f"GET / HTTP/1.1\r\nHost: x\r\nX-Forwarded-For: {address}\r\nConnection: close\r\n\r\n"
                return await running.exchange(sent.encode())

            callers = (
                "192.0.2.1",
                "192.0.2.1",
                "192.0.2.1",
                "192.0.2.2",
                "2001:db8::1",
                "2001:db8::2",
                "2001:db8::3",
            )
            answers = [await ask_from(each) for each in callers]
            assert [status_of(each) for each in answers] == [200, 200, 429, 200, 200, 200, 429]
            assert b"Retry-After: 3" in answers[-1]


async def test_a_gateway_that_starts_during_an_outage_goes_by_its_file_or_its_setting(cluster, tmp_path):
    cluster.put_policy("all", {"by": "all", "rate": "2/hour"})
    cluster.put_policy("tried", {"by": "all", "rate": 0, "shadow": True, "on_outage": "closed"})
    file, endpoints = tmp_path / "policies", cluster.endpoints
    idle = Store(endpoints, policies_file=str(file))
    watching = asyncio.create_task(idle.watch_health())
    await until(file.exists)
    watching.cancel()
    await idle.close()
    cluster.stop()
    for options, statuses in (
        ({"policies_file": str(file)}, [200, 200, 429]),
        ({}, [503] * 3),
        ({"without_policies": "open"}, [200] * 3),
    ):
        store = Store(endpoints, **options)
        async with backend() as behind, gateway(to(behind.url), store=store) as running:
            assert [status_of(await ask(running)) for _ in range(3)] == statuses
        await store.close()


@pytest.mark.parametrize(("choice", "status"), [("open", 200), ("closed", 503)])
async def test_a_cluster_that_still_boots_is_an_outage(cluster, choice, status):
    cluster.before = lambda seen: problem(503, "unavailable")
    store = Store(cluster.endpoints, without_policies=choice)
    async with backend() as behind, gateway(to(behind.url), store=store) as running:
        assert [status_of(await ask(running)) for _ in range(3)] == [status] * 3
        assert not running.parts.limits.knows_policies
    await store.close()


async def test_the_tier_of_a_token_selects_a_rate_with_its_own_period(cluster):
    put_token(cluster, tier="free")
    cluster.put_policy("plans", {"by": "key", "rate": "100/second", "rates": {"tier:free": "2/day"}})
    async with limited(cluster) as running:
        answers = [await ask(running) for _ in range(3)]
        assert list(map(status_of, answers)) == [200, 200, 429]
        assert b'RateLimit-Policy: "plans";q=2;w=86400\r\n' in answers[0]


async def test_a_call_names_the_shadow_policies_that_would_refuse_it(cluster):
    cluster.put_policy("trial", {"by": "ip", "rate": "1/hour", "shadow": True})
    async with limited(cluster, "none") as running:
        assert [status_of(await ask(running)) for _ in range(2)] == [200, 200]
        assert [call.would_refuse for call in running.calls] == [(), ("trial",)]


async def test_checks_need_no_task_and_share_requests_of_bounded_size(cluster, monkeypatch):
    monkeypatch.setattr("kvstore.client.coalesce.OPS_MAX", 4)
    cluster.put_policy("all", {"by": "all", "rate": "6/hour"})
    async with limited(cluster, "none") as running:
        running.store.limiter.start()
        await until(lambda: running.store.limiter.has_policies)
        monkeypatch.setattr(running.store, "run", None)
        received = await running.exchange(get("/") * 9 + get("/", b"Connection: close\r\n"))
        assert (received.count(b"HTTP/1.1 200"), received.count(b"HTTP/1.1 429")) == (6, 4)
        assert 3 <= len(cluster.limit_requests) < 10


async def test_a_check_that_the_store_denies_is_no_outage(cluster, caplog):
    cluster.put_policy("all", {"by": "all", "rate": "6/hour", "on_outage": "open"})
    async with limited(cluster, "none") as running:
        await ask(running)
        await until(lambda: running.store.limiter.has_policies)
        cluster.before = lambda seen: problem(403, "denied")
        assert status_of(await ask(running)) == 403
        assert "a request to the store failed" in caplog.text
