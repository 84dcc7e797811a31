"""Work queues: items are put, taken, renewed, and then acknowledged, given back or abandoned."""

import json
from collections.abc import Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

from chaos.callers import Caller
from chaos.checkers.jobs import check_jobs
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, Workload

TTL_S = 3.0
NAMES = ("jobs-0", "jobs-1", "jobs-2")
PUT_SHARE = 0.35
"""Below the share of acknowledged takes, so that what is left at the end fits into one page."""


class Jobs(Workload):
    """No item is lost, doubled or overtaken, and no two workers hold one."""

    name = "jobs"

    async def step(self, caller: Caller) -> None:
        name = caller.rng.choice(NAMES)
        if caller.rng.random() < PUT_SHARE:
            value = self.keys.value()
            target = f"/v1/queues/{name}/items"
            await caller.call("enqueue", name, value, "POST", target, _id, body=value.encode())
            return
        target = f"/v1/queues/{name}/take?ttl={TTL_S}&wait={caller.rng.choice((0, 0, 0.3))}"
        lost = frozenset({"item-lost"})
        taken = await caller.call("take_job", name, {"ttl_s": TTL_S}, "POST", target, _job, conflicts=lost)
        if taken.result is None:
            return
        token, draw = taken.result["token"], caller.rng.random()
        if caller.rng.random() < 0.2:
            await _use(caller, "keep_job", name, token, "PUT", "keepalive")
        if draw < 0.85:
            await _use(caller, "ack_job", name, token, "POST", "ack")
        elif draw < 0.95:
            await _use(caller, "release_job", name, token, "POST", "release")

    def final_reads(self) -> list[FinalRead]:
        return [partial(_left, name) for name in NAMES]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return check_jobs(history)


async def _use(caller: Caller, kind: str, name: str, token: str, method: str, action: str) -> None:
    target = f"/v1/queues/{name}/{token}/{action}"
    await caller.call(kind, name, token, method, target, lambda reply: reply.status == 200)


async def _left(name: str, caller: Caller) -> None:
    def values(reply: Reply) -> list[str]:
        page = json.loads(reply.body)
        assert page["next"] is None, "more items are left than one page holds"
        return [item["value"] for item in page["items"]]

    target = "/v1/kv?prefix=" + quote(f"_kvstore/queues/i/{{{name}}}/")
    await caller.call("jobs_left", name, None, "GET", target, values, is_write=False)


def _id(reply: Reply) -> Any:
    return json.loads(reply.body).get("id")


def _job(reply: Reply) -> Any:
    return json.loads(reply.body) if reply.status == 200 else None
