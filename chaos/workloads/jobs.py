"""Work queues: items are put, taken, renewed, and then acknowledged, given back, cancelled or abandoned."""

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
LOST = frozenset({"item-lost"})
TURN_SHARE = 0.1
RECALL_SHARE = 0.2
"""The share of puts whose producer cancels the item, unless a worker is quicker."""
PUT_SHARE = 0.35
"""Below the share of acknowledged takes, so that what is left at the end fits into one page."""


class Jobs(Workload):
    """No item is lost, doubled or overtaken, and no two workers hold one."""

    name = "jobs"

    async def step(self, caller: Caller) -> None:
        name = caller.rng.choice(NAMES)
        if caller.rng.random() < TURN_SHARE:
            await self._work_in_turns(caller, name)
            return
        if caller.rng.random() < PUT_SHARE:
            value = self.keys.value()
            target = f"/v1/queues/{name}/items"
            put = await caller.call("enqueue", name, value, "POST", target, _id, body=value.encode())
            if put.result is not None and caller.rng.random() < RECALL_SHARE:
                target = f"/v1/queues/{name}/cancel?id={put.result}&if_unstarted=1"
                await caller.call("cancel_unstarted", name, value, "POST", target, _is_cancelled)
            return
        target = f"/v1/queues/{name}/take?ttl={TTL_S}&wait={caller.rng.choice((0, 0, 0.3))}"
        taken = await caller.call("take_job", name, {"ttl_s": TTL_S}, "POST", target, _job, conflicts=LOST)
        if taken.result is None:
            return
        token, draw = taken.result["token"], caller.rng.random()
        if caller.rng.random() < 0.2:
            await _use(caller, "keep_job", name, token, "PUT", "keepalive")
        if draw < 0.85:
            await _use(caller, "ack_job", name, token, "POST", "ack")
        elif draw < 0.95:
            await _use(caller, "release_job", name, token, "POST", "release")
        if caller.rng.random() < 0.1:
            target = f"/v1/queues/{name}/cancel?id={taken.result['id']}"
            await caller.call("cancel_job", name, taken.result["value"], "POST", target, _is_cancelled)

    async def _work_in_turns(self, caller: Caller, name: str) -> None:
        path, values = f"/v1/queues/{name}", [self.keys.value() for _ in range(3)]
        body = json.dumps({"items": [{"value": each} for each in values]}).encode()
        await caller.call("enqueue_many", name, values, "POST", f"{path}/batch", _ids, body=body)
        tokens: list[str] = []
        for count in (2, 2, 0):
            turn = {"ack": tokens, "take": count, "ttl": TTL_S}
            body = json.dumps(turn).encode()
            done = await caller.call(
                "turn", name, turn, "POST", f"{path}/turn", _turned, body=body, conflicts=LOST
            )
            if not (tokens := [job["token"] for job in (done.result or {}).get("jobs", ())]):
                return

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


def _ids(reply: Reply) -> Any:
    return [each["id"] for each in json.loads(reply.body)["results"]]


def _turned(reply: Reply) -> Any:
    return (found := _job(reply)) and found | {"is_replayed": "idempotency-replayed" in reply.headers}


def _is_cancelled(reply: Reply) -> Any:
    return json.loads(reply.body)["cancelled"]
