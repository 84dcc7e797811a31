"""The dependency for FastAPI."""

import pytest
from fastapi import Depends, FastAPI, Header
from fastapi.responses import PlainTextResponse

from kvstore.apps import AsyncLimiter, LimitExceeded, limit_fastapi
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
