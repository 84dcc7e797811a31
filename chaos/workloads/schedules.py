"""Periodic jobs: three workers declare one schedule of a second. The other clients list the schedules."""

import asyncio
import json
import time
from collections.abc import Sequence
from typing import Any

from chaos.callers import Caller
from chaos.checkers.schedules import check_schedules, slots_of
from chaos.exchange import Reply
from chaos.history import Operation
from chaos.workloads.base import FinalRead, IsOver, Workload

QUEUE = "periodic"
WORKERS = 3
DECLARATION = json.dumps({"every": "1s", "value": "{first_slot} {slot}"}).encode()
WRONG_CLOCK = frozenset({"precondition-failed"})
RETRY_S = 0.1
LIST_PAUSE_S = 0.05


class Schedules(Workload):
    """Each slot is in exactly one job, and has a job of its own if a worker got through in its second."""

    name = "schedules"

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        if caller.number >= WORKERS:
            await self.reading_client(caller, is_over, max(think_s, LIST_PAUSE_S))
        while not is_over():
            target, sent_s = f"/v1/schedules/{QUEUE}/tick", time.time()
            done = await caller.call(
                "declare", QUEUE, sent_s, "PUT", target, _declared, body=DECLARATION, conflicts=WRONG_CLOCK
            )
            await asyncio.sleep(min(1.0, done.result["due_in_ms"] / 1000) if done.result else RETRY_S)

    async def read(self, caller: Caller) -> None:
        await caller.call(
            "list_schedules", QUEUE, None, "GET", "/v1/schedules", lambda _: None, is_write=False
        )

    def final_reads(self) -> list[FinalRead]:
        return [_jobs]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return check_schedules(history)

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        return [] if slots_of(history) else ["the schedule has put no job"]


async def _jobs(caller: Caller) -> None:
    cursor: str | None = ""
    while cursor is not None:
        target = f"/v1/queues/{QUEUE}/waiting?cursor={cursor}"
        page = await caller.call("periodic_jobs", QUEUE, None, "GET", target, _page, is_write=False)
        cursor = page.result and page.result["next"]


def _declared(reply: Reply) -> Any:
    return json.loads(reply.body) if reply.status == 200 else None


def _page(reply: Reply) -> Any:
    return json.loads(reply.body)
