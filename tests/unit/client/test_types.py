"""The types that type checkers infer in programs that use the clients."""

import re
from pathlib import Path

import pytest
from mypy import api

ROOT = Path(__file__).parents[3]

PROGRAM = """
from datetime import timedelta
from typing import Any, Protocol

from kvstore.client import AsyncClient, AsyncHeld, AsyncLease, AsyncTransaction, AsyncWatch
from kvstore.client import Client, Held, Item, Lease, Transaction, Watch, op, when
from kvstore.client import AsyncClinet  # wrong: attr-defined


def buy(t: Transaction) -> int:
    item = t.get("stock")
    item.value  # wrong: union-attr
    left = int(item.value) - 1 if item else 0
    t.put("stock", left)  # wrong: arg-type
    t.put("stock", str(left))
    return left


def work(held: Held, lease: Lease, changes: Watch) -> int:
    return held.fence


def run(kv: Client) -> int:
    kv.put("a", bytes(2), ttl="30s", timeout=timedelta(seconds=2))
    kv.put("a", "b", ttl=[])  # wrong: arg-type
    kv.commit([when("a").absent()], then=[op.incr("b")])
    with kv.lock("jobs") as held, kv.grant(10) as lease, kv.watch(key="a") as changes:
        work(held, lease, changes)
        work(lease, held, changes)  # wrong: arg-type arg-type
    text: str = kv.transact(buy)  # wrong: assignment
    return kv.transact(buy)


async def pay(t: AsyncTransaction) -> Item | None:
    return await t.get("a")


async def work_too(held: AsyncHeld, lease: AsyncLease, changes: AsyncWatch) -> None: ...


async def run_too(kv: AsyncClient) -> Item | None:
    async with kv.lock("jobs") as held, await kv.grant("10s") as lease, kv.watch(key="a") as changes:
        await work_too(held, lease, changes)
    kv.put("a", "b").revision  # wrong: attr-defined
    await kv.get(key="a", consistency="stale")
    await kv.get("a", consistence="stale")  # wrong: call-arg
    count: str = await kv.count(prefix="a")  # wrong: assignment
    async for item in kv.scan(prefix="a"):
        item.valeu  # wrong: attr-defined
    return await kv.transact(pay)


class Reader(Protocol):
    async def get(self, key: str) -> Item | None: ...


class Counting(Client):
    def delete_range(self, prefix: str | bytes, *, timeout: Any = None) -> int:
        return super().delete_range(prefix, timeout=timeout)


class AsyncCounting(AsyncClient):
    async def delete_range(self, prefix: str | bytes, *, timeout: Any = None) -> int:
        return await super().delete_range(prefix, timeout=timeout)


reader: Reader = AsyncClient("a:1")
blocking: Reader = Client("a:1")  # wrong: assignment
"""


@pytest.mark.slow
def test_correct_uses_pass_and_wrong_ones_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    monkeypatch.chdir(ROOT)  # use the project's mypy settings and cache
    report, trouble, _ = api.run([str(program)])
    found = re.findall(r"program\.py:(\d+): error: .*\[([\w-]+)\]", report)
    expected = [
        (str(number), code)
        for number, line in enumerate(PROGRAM.splitlines(), 1)
        for code in line.partition("# wrong: ")[2].split()
    ]
    assert found == expected, report + trouble
