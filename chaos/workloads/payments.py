"""Jobs that are put and acknowledged in transactions, each of which adds the job's amount to a balance.

Workers fail, die before or during their commits, or finish just when their holds or time limits end. At the
end the queue is worked off, and exactly what was ordered must have been paid.
"""

import asyncio
import json
import logging
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any

from chaos.callers import Caller
from chaos.exchange import Lost, NotSent, Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, Workload
from kvstore.client import AsyncClient, AsyncJob, KvError

QUEUE = "payments"
PATH = f"/v1/queues/{QUEUE}"
TTL_S = 1.0
ORDER_SHARE = 0.3
CLIENT_SHARE = 0.02
LIMIT_S = 0.1
BALANCE_COUNT = 16
WORK_OFF_S = 120.0
JSON = {"Content-Type": "application/json"}
LOST = frozenset({"item-lost"})
_SILENCE = logging.NullHandler()


class Payments(Workload):
    """A job that is put and acknowledged in transactions takes effect exactly once."""

    name = "payments"

    async def step(self, caller: Caller) -> None:
        rng = caller.rng
        if rng.random() < ORDER_SHARE:
            amount, delay_s = rng.randrange(1, 10**6), rng.choice((0, 0, 0.5))
            put = {"op": "enqueue", "queue": QUEUE, "value": str(amount), "delay": delay_s}
            await _post(caller, "order", "/v1/txn", amount, _adding(caller, "ordered", amount, put))
        elif rng.random() < CLIENT_SHARE:
            await _work_with_client(caller)
        elif job := await _take(caller):
            fate = rng.choices(("pays", "is late", "fails", "dies", "dies paying"), (70, 5, 10, 5, 10))[0]
            if fate == "fails":
                await _post(caller, "fail_payment", f"{PATH}/{job['token']}/release?error=failed")
            elif fate == "dies paying":
                with closing(caller.connect()) as connection, suppress(Lost, NotSent):
                    life_s = rng.uniform(0.001, 0.03)
                    await connection.request("POST", "/v1/txn", JSON, _payment(caller, job), life_s)
            elif fate != "dies":
                await asyncio.sleep(rng.uniform(0.9, 1.1) * TTL_S if fate == "is late" else 0)
                await _pay(caller, job)

    def final_reads(self) -> list[FinalRead]:
        return [_work_off]

    def check(self, history: Sequence[Operation]) -> list[str]:
        orders = [each for each in history if each.kind == "order"]
        least = sum(each.argument for each in orders if each.outcome == "ok")
        most = least + sum(each.argument for each in orders if each.outcome == "unknown")
        return [
            f"clients ordered {least} to {most}, the store has orders for {ordered}, and {paid} is paid"
            for ordered, paid in _totals(history)
            if not least <= ordered == paid <= most
        ]

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        is_tested = any(paid for _, paid in _totals(history))
        return [] if is_tested else ["nothing was paid, or the queue of payments was not worked off"]


def _totals(history: Sequence[Operation]) -> list[Any]:
    return [each.result for each in history if each.kind == "totals" and each.outcome == "ok"]


async def _work_with_client(caller: Caller) -> None:
    """Run the Python client's worker for a moment, and stop it. Some jobs commit around their time limit."""

    async def pay(job: AsyncJob) -> None:
        await asyncio.sleep(caller.rng.choice((0, caller.rng.uniform(0.8, 1.1) * LIMIT_S)))
        async with kv.txn() as t:
            t.incr(f"balances/paid/{caller.rng.randrange(BALANCE_COUNT)}", int(job.text))
            t.ack(job)

    logging.getLogger("kvstore.client").addHandler(_SILENCE)
    async with AsyncClient(caller.address, timeout=TTL_S, direct=False) as kv:
        queue = kv.queue(QUEUE, ttl=TTL_S, retry_after=0, max_deliveries=2)
        asyncio.get_running_loop().call_later(caller.rng.uniform(0, TTL_S), queue.stop)
        with suppress(KvError):
            await queue.work(pay, concurrency=4, time_limit=LIMIT_S)


async def _work_off(caller: Caller) -> None:
    """Record the totals at a moment when the queue is empty. A request of unknown outcome may still take
    effect, so they must be the same before and after the count."""
    totals, deadline = caller.begin("totals", QUEUE, None), time.monotonic() + WORK_OFF_S
    while time.monotonic() < deadline:
        if job := await _take(caller):
            await _pay(caller, job)
            continue
        before = await _balances(caller)
        left = await caller.call("payments_left", QUEUE, None, "GET", PATH, _document, is_write=False)
        is_empty = left.result and not any(left.result[state] for state in ("waiting", "held", "dead"))
        if is_empty and before and before == await _balances(caller):
            caller.complete(totals, "ok", before)
            return


async def _balances(caller: Caller) -> Any:
    def sums(reply: Reply) -> list[int]:
        items = _document(reply)["items"]
        return [sum(int(row["value"]) for row in items if kind in row["key"]) for kind in ("ordered", "paid")]

    read = await caller.call("balances", QUEUE, None, "GET", "/v1/kv?prefix=balances/", sums, is_write=False)
    return read.result


async def _take(caller: Caller) -> Any:
    """A worker that finds no job puts the dead letters back."""
    job = await _post(caller, "take_payment", f"{PATH}/take?ttl={TTL_S}&wait=0.1&max_deliveries=2")
    if job is None:
        await _post(caller, "retry_payments", f"{PATH}/retry")
    return job


async def _pay(caller: Caller, job: Any) -> None:
    await _post(caller, "pay", "/v1/txn", job["token"], _payment(caller, job))


def _payment(caller: Caller, job: Any) -> bytes:
    return _adding(caller, "paid", int(job["value"]), {"op": "ack", "queue": QUEUE, "token": job["token"]})


def _adding(caller: Caller, kind: str, amount: int, op: dict[str, Any]) -> bytes:
    key = f"balances/{kind}/{caller.rng.randrange(BALANCE_COUNT)}"
    return json.dumps({"then": [{"op": "incr", "key": key, "by": amount}, op]}).encode()


async def _post(caller: Caller, kind: str, target: str, argument: Any = None, body: bytes = b"") -> Any:
    done = await caller.call(
        kind, QUEUE, argument, "POST", target, _document, headers=JSON, body=body, conflicts=LOST
    )
    return done.result


def _document(reply: Reply) -> Any:
    return json.loads(reply.body) if reply.status == 200 else None
