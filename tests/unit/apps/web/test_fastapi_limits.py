"""The dependency for FastAPI."""

import asyncio
from typing import Annotated

import httpx
import pytest
from fastapi import APIRouter, Body, Depends, FastAPI, Header, HTTPException
from fastapi.responses import PlainTextResponse
from fastapi.security import HTTPBearer

from kvstore.apps import AsyncLimiter, LimitASGI, LimitExceeded, limit_fastapi
from kvstore.client import AsyncClient
from tests.support.live_cluster import LiveCluster


def current_user(session: str = Header()):
    return session


async def tier_of(user=Depends(current_user)):  # noqa: B008
    return "premium" if user == "bob" else None


def app_with(limited):
    app = FastAPI(dependencies=[Depends(limited)])
    app.get("/x")(lambda: "hello")
    return app


async def get(app, user, query=b""):
    sent = []

    async def send(message):
        sent.append(message)

    request = {"method": "GET", "path": "/x", "query_string": query, "headers": [(b"session", user.encode())]}
    await app({"type": "http", "client": ("10.0.0.1", 1), **request}, None, send)
    return sent[0]["status"], dict(sent[0]["headers"]), sent[1]["body"]


@pytest.mark.parametrize(
    "user", [current_user, Depends(current_user), lambda request: request.headers["session"]]
)
async def test_the_user_comes_from_a_dependency_or_the_request_and_never_from_the_query(user):
    app = app_with(limit_fastapi("1/hour", user=user))
    answers = [
        await get(app, name, b"user=%d&request=%d" % (n, n)) for n, name in enumerate(("ann", "bob", "ann"))
    ]
    assert [status for status, _, _ in answers] == [200, 200, 429]
    assert (b"ratelimit" in answers[0][1], b"retry-after" in answers[2][1]) == (True, True)
    parameters = app.openapi()["paths"]["/x"]["get"].get("parameters", [])
    assert [each for each in parameters if each["in"] != "header"] == []


async def test_tiers_and_costs_reach_the_clusters_policies_and_a_handler_makes_the_429():
    with LiveCluster(1) as cluster:
        cluster.put_policy("api", {"by": "user", "rate": "3/hour", "rates": {"tier:premium": 9}})
        async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
            app = app_with(limit_fastapi(limiter, user=current_user, tier=tier_of, cost=2))
            app.exception_handler(LimitExceeded)(
                lambda _, error: PlainTextResponse(error.verdict.policy, 429)
            )
            answers = [await get(app, user) for user in ("bob", "bob", "ann", "ann")]
    assert [status for status, _, _ in answers] == [200, 200, 200, 429]
    assert answers[-1][2] == b"api"


async def test_it_also_limits_without_depends():
    app, limited = FastAPI(), limit_fastapi("1/hour", user=current_user)
    app.get("/x")(lambda verdict=limited: verdict.policy)
    answers = [await get(app, user) for user in ("ann", "bob", "ann")]
    assert ([status for status, _, _ in answers], answers[0][2]) == ([200, 200, 429], b'"local"')


@pytest.mark.parametrize("rates", [(2, 50, 60), (50, 2, 60), (50, 60, 2)])
async def test_stacked_limits_report_the_tightest(rates):
    first, *others = (f"{each}/hour" for each in rates)
    app = FastAPI(dependencies=[Depends(limit_fastapi(each)) for each in others])
    app.get("/x")(lambda: "hello")
    limited = LimitASGI(app, first)
    answers = [await get(limited, "ann") for _ in range(3)]
    assert [headers[b"ratelimit-policy"] for _, headers, _ in answers] == [b'"local";q=2;w=3600'] * 3


@pytest.mark.parametrize("user", [None, lambda request: ""])
async def test_a_policy_by_user_without_a_user_is_logged_once(caplog, user):
    with LiveCluster(1) as cluster:
        cluster.put_policy("api", {"by": "user", "rate": "3/hour"})
        async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
            app = app_with(limit_fastapi(limiter, user=user))
            while not limiter.has_policies:
                await get(app, "ann")
            await get(app, "ann")
    assert caplog.text.count("api needs the user") == 1


async def test_without_a_user_function_policies_by_user_count_addresses():
    with LiveCluster(1) as cluster:
        cluster.put_policy("api", {"by": "user", "rate": "2/hour"})
        async with AsyncClient(*cluster.endpoints) as kv, AsyncLimiter(kv) as limiter:
            while not limiter.has_policies:
                await limiter.check()
            apps = app_with(limit_fastapi(limiter)), LimitASGI(app_with(limit_fastapi("9/hour")), limiter)
            assert [(await get(app, "ann"))[0] for app in apps * 2] == [200, 200, 429, 429]


async def test_a_skipped_endpoint_runs_no_dependency_of_the_limit():
    seen = []

    def tenant(name: str, user=Depends(current_user)):  # noqa: B008
        seen.append(name)
        if user == "nobody":
            raise HTTPException(401)
        yield f"{name}/{user}"

    def app_skipping(path):
        app = FastAPI(dependencies=[limit_fastapi("1/hour", user=tenant, skip=[path])])
        app.get("/{name}")(lambda name: "hello")
        return app

    assert ((await get(app_skipping("/x"), "nobody"))[0], seen) == (200, [])
    app = app_skipping("/livez")
    answers = [await get(app, user) for user in ("nobody", "ann", "bob", "ann")]
    assert ([status for status, _, _ in answers], set(seen)) == ([401, 200, 200, 429], {"x"})
    assert b"ratelimit" in answers[1][1]
    app.dependency_overrides[current_user] = lambda: "eve"
    assert (await get(app, "ann"))[0] == 200
    app.dependency_overrides[current_user] = lambda missing: "eve"
    assert (await get(app, "ann"))[0] == 422


async def test_with_skip_a_dependency_still_gets_the_routers_path_and_the_body():
    def from_path(tenant: str):
        return tenant

    def from_body(tenant: Annotated[str, Body()]):
        return tenant

    app, router = FastAPI(), APIRouter()
    router.post("/x")(lambda: "hello")
    for prefix, user in (("/path/{tenant}", from_path), ("/body", from_body)):
        limited = limit_fastapi("1/hour", user=user, skip=["/livez"])
        app.include_router(router, prefix=prefix, dependencies=[limited])
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        by_path = [await client.post(f"/path/{each}/x?tenant={n}") for n, each in enumerate("aba")]
        by_body = [await client.post("/body/x", json=each) for each in "aba"]
    assert [each.status_code for each in by_path + by_body] == [200, 200, 429] * 2


def client_of(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test")


@pytest.mark.parametrize("has_overrides", [False, True])
async def test_with_skip_the_limit_shares_its_dependencies_with_the_route(has_overrides):
    runs = []

    async def user(token=Depends(HTTPBearer())):  # noqa: B008
        runs.append(token.credentials)
        await asyncio.sleep(0)
        yield token.credentials

    limited = limit_fastapi("1/hour", user=user, skip=["/v1/livez", "/v1/me"])
    app, router = FastAPI(dependencies=[limited]), APIRouter(dependencies=[limited])
    router.get("/{name}")(lambda name: name)
    app.get("/v1/me")(lambda who=Depends(user): who)  # noqa: B008
    app.get("/shared")(lambda who=Depends(user): who)  # noqa: B008
    app.include_router(router, prefix="/v1")
    overrides = {current_user: lambda: "eve"} if has_overrides else {}
    app.dependency_overrides = dict(overrides)
    asked = [("/v1/livez", ""), ("/shared", "a"), ("/v1/livez", ""), ("/v1/x", "b"), ("/v1/me", "c")]
    async with client_of(app) as client:
        for expected in ([200] * 5, [200, 429, 200, 429, 200]):
            runs.clear()
            answers = await asyncio.gather(
                *(client.get(path, headers={"Authorization": f"Bearer {who}"}) for path, who in asked)
            )
            assert ([each.status_code for each in answers], sorted(runs)) == (expected, ["a", "b", "c"])
        assert (await client.get("/v1/x")).status_code in (401, 403)
    assert app.dependency_overrides == overrides
    assert {"HTTPBearer": []} in app.openapi()["paths"]["/v1/{name}"]["get"]["security"]


async def test_a_mounted_router_cannot_skip_dependencies_and_says_so_once(caplog):
    entered, leave = asyncio.Event(), asyncio.Event()

    async def user(session: str = Header()):
        if session == "slow":
            entered.set()
            await leave.wait()
        return session

    limited = limit_fastapi("1/hour", user=user, skip=["/sub/livez"])
    app, router = app_with(limited), APIRouter(dependencies=[limited])
    router.get("/livez")(lambda: "ok")
    app.mount("/sub", router)
    async with client_of(app) as client:
        probe = asyncio.create_task(client.get("/sub/livez", headers={"session": "slow"}))
        await entered.wait()
        assert [(await get(app, "ann"))[0] for _ in range(2)] == [200, 429], "the override is the probe's"
        leave.set()
        assert [(await probe).status_code, (await client.get("/sub/livez")).status_code] == [200, 422]
    assert (caplog.text.count("run for skipped endpoints too"), app.dependency_overrides) == (1, {})
