"""Rate limits per user (with changing rates) and per address, and one limit shared by all callers."""

import json
from collections.abc import Sequence
from typing import Any

from chaos.callers import Caller
from chaos.checkers.limits import check_limits, check_share, result_of
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, Workload

JSON = {"Content-Type": "application/json"}
USERS = [f"user{number}" for number in range(4)]
ADDRESSES = ["10.0.0.1", "10.0.0.2"]
PERIOD_MS = 10_000
PERIOD = f"{PERIOD_MS}ms"
WINDOWS = ("by-ip",)
"""The fixed-window policies. A double refund shows only in a window; a sliding log ignores the second."""
RATES = (20, 30, 45)
BY_IP = {"by": "ip", "rate": 60, "period": PERIOD, "algorithm": "fixed-window"}
BUSY = {"by": "all", "endpoints": ["/busy"], "rate": 10, "period": PERIOD, "algorithm": "token-bucket"}


class Limit(Workload):
    """Checks of one counter and of two at once. None admits too much, forgets a charge or charges twice."""

    name = "limit"

    async def set_up(self, caller: Caller) -> None:
        await put_policy(caller, "by-user", {"by": "user", "rate": RATES[0], "period": PERIOD})
        await put_policy(caller, "by-ip", BY_IP)
        await put_policy(caller, "busy", BUSY)

    async def step(self, caller: Caller) -> None:
        rng = caller.rng
        draw = rng.random()
        if draw < 0.02:
            rate = rng.choice(RATES)
            await put_policy(caller, "by-user", {"by": "user", "rate": rate, "period": PERIOD})
        elif draw < 0.3:
            await check(caller, {"user": rng.choice(USERS), "ip": rng.choice(ADDRESSES)})
        else:
            await check(caller, {"user": rng.choice(USERS)}, rng.choice((1, 1, 3)))

    async def read(self, caller: Caller) -> None:
        """Check the shared limit, far more often than it admits."""
        await check(caller, {"endpoint": "GET /busy"})

    def final_reads(self) -> list[FinalRead]:
        return [_peeker({"user": user}) for user in USERS] + [_peeker({"ip": ip}) for ip in ADDRESSES]

    def check(self, history: Sequence[Operation]) -> list[str]:
        exact = [each for each in history if each.kind != "check" or "busy" not in each.argument["subjects"]]
        return check_limits(exact) + check_share(history, "busy", PERIOD_MS)


async def put_policy(caller: Caller, name: str, document: dict[str, Any]) -> Operation:
    target, body = f"/v1/limits/policies/{name}", json.dumps(document).encode()
    return await caller.call("policy", name, document, "PUT", target, _revision, headers=JSON, body=body)


async def check(caller: Caller, who: dict[str, str], cost: int = 1) -> Operation:
    return await _request(caller, "check", who, cost)


async def _request(caller: Caller, kind: str, who: dict[str, str], cost: int) -> Operation:
    argument = {"cost": cost, "subjects": subjects_of(who)}
    body = json.dumps({**who, "cost": cost}).encode()
    key = " ".join(who.values())
    is_charge = kind == "check"
    return await caller.call(
        kind, key, argument, "POST", f"/v1/limits/{kind}", _parse, headers=JSON, body=body, is_write=is_charge
    )


def subjects_of(who: dict[str, str]) -> dict[str, str]:
    """The subject of a caller under each policy that applies to it."""
    policies = {"user": "by-user", "ip": "by-ip", "endpoint": "busy"}
    return {policies[identity]: name for identity, name in who.items()}


def _parse(reply: Reply) -> dict[str, Any]:
    return result_of(json.loads(reply.body), WINDOWS)


def _revision(reply: Reply) -> int:
    return int(reply.headers["kv-revision"])


def _peeker(who: dict[str, str]) -> FinalRead:
    return lambda caller: _request(caller, "peek", who, 1)
