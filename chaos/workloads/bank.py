"""A bank: transfers between accounts on shards with different leaders, and snapshots and scans of them."""

import asyncio
import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote

from chaos.callers import Caller
from chaos.checkers.bank import Items, check_bank, doubts_of_bank
from chaos.exchange import Lost, NotSent, Reply
from chaos.function_runs import outcome_of
from chaos.history import Operation
from chaos.real_client import CALLS, client_of
from chaos.workloads.base import FinalRead, Workload
from kvstore.client import AsyncClient, AsyncTransaction, Item, KvError

OPENING = 100
ACCOUNTS_PER_SHARD = 2
ACCOUNTS_MIN = 8
TRIES = 600
"""Keys tried in search of accounts for every shard."""
SPREADS = 3
REST_S = 10.0
"""How long a transaction may stay prepared after the last fault has ended."""
ROUTES_S = 0.5
"""Maximum age of the cached shard leaders."""
JSON = {"Content-Type": "application/json"}
COMPACTED = frozenset({"compacted"})


class Bank(Workload):
    """Transfers over shards. The sum is the same in every snapshot and every scan."""

    name = "bank"

    def __init__(self) -> None:
        super().__init__()
        self._tokens: dict[str, str] = {}
        """The hash token of each account, as 16 hex digits."""
        self._shards: dict[str, int] = {}
        """The shard of each account. It changes when that shard splits."""
        self._leaders: dict[int, str | None] = {}
        self._asked_at = -1.0
        self._clients: set[int] = set()

    async def set_up(self, caller: Caller) -> None:
        shards = (await self._ask(caller, "/v1/routes"))["shards"]
        missing = {int(shard["id"]): max(ACCOUNTS_PER_SHARD, ACCOUNTS_MIN // len(shards)) for shard in shards}
        for number in range(TRIES):
            if not any(missing.values()):
                break
            key = f"account-{number}"
            explained = await self._ask(caller, f"/v1/keys/{key}/explain")
            shard = int(explained["shard"])
            if missing.get(shard):
                missing[shard] -= 1
                self._shards[key], self._tokens[key] = shard, explained["token"]
        accounts = dict.fromkeys(self._shards, OPENING)
        # Client 0 has a request identity, so the accounts are opened exactly once.
        ops = [{"op": "put", "key": key, "value": str(balance)} for key, balance in accounts.items()]
        opened = await self._txn(caller, "open", {"accounts": accounts}, ops, OPENING)
        assert opened.outcome == "ok", f"the accounts could not be opened: {opened.error}"
        for _ in range(SPREADS):
            self._asked_at = -ROUTES_S
            await self._learn_leaders(caller)

    async def step(self, caller: Caller) -> None:
        draw = caller.rng.random()
        if draw < 0.15:
            await self._snapshot(caller)
        elif draw < 0.3:
            await self._scan(caller)
        elif draw < 0.4:
            async with client_of(caller) as kv:
                for _ in range(CALLS):
                    await self._transact(caller, kv)
                await self._get_all(caller, kv)
        else:
            await self._transfer(caller)

    async def read(self, caller: Caller) -> None:
        await caller.rng.choice((self._snapshot, self._scan))(caller)
        await asyncio.sleep(caller.rng.uniform(0, 0.2))

    def final_reads(self) -> list[FinalRead]:
        return [self._rest, self._snapshot, *(_receipt_reader(number) for number in sorted(self._clients))]

    def check(self, history: Sequence[Operation]) -> list[str]:
        return check_bank(history)

    def doubts(self, history: Sequence[Operation]) -> list[str]:
        return doubts_of_bank(history)

    # ---- operations ------------------------------------------------------------------------------

    async def _transfer(self, caller: Caller) -> Operation:
        argument = await self._draw_transfer(caller)
        steps = {**argument["deltas"], argument["receipt"]: 1}
        ops = [{"op": "incr", "key": key, "by": by} for key, by in steps.items()]
        return await self._txn(caller, "transfer", argument, ops)

    async def _transact(self, caller: Caller, kv: AsyncClient) -> None:
        """Transfer by a function that reads the balances first, and at times all other balances too."""
        argument = await self._draw_transfer(caller)
        deltas, receipt = argument["deltas"], argument["receipt"]
        accounts = [*(self._shards if caller.rng.random() < 0.2 else deltas)]

        async def transfer(t: AsyncTransaction) -> tuple[AsyncTransaction, dict[str, int]]:
            with _viewing(caller) as seen:
                for key in caller.rng.sample(accounts, len(accounts)):
                    seen[key] = _balance(await t.get(key))
            balances = {key: seen[key][0] + by for key, by in deltas.items()}
            for key, balance in balances.items():
                t.put(key, str(balance))
            t.incr(receipt)
            return t, balances

        with _recording(caller, "transfer", argument) as items:
            t, balances = await kv.transact(transfer)
            assert t.committed is not None, "the function has written"
            *puts, count = t.committed.results
            items.update({key: [balances[key], put.revision] for key, put in zip(deltas, puts, strict=True)})
            items[receipt] = [count.value, count.revision]

    async def _get_all(self, caller: Caller, kv: AsyncClient) -> None:
        accounts = list(self._shards)
        with _recording(caller, "snapshot", {"accounts": accounts}) as items:
            items.update(zip(accounts, map(_balance, await kv.get_all(*accounts)), strict=True))

    async def _draw_transfer(self, caller: Caller) -> dict[str, Any]:
        self._clients.add(caller.number)
        await self._learn_leaders(caller)
        source, target = self._pair(caller)
        amount, receipt = caller.rng.randint(1, 5), _receipt(caller.number)
        leaders = [self._leaders.get(self._shards[key]) or "nobody" for key in (source, target)]
        return {"deltas": {source: -amount, target: amount}, "receipt": receipt, "leaders": leaders}

    def _pair(self, caller: Caller) -> tuple[str, str]:
        """Choose two accounts, preferably on shards with different leaders."""
        accounts = list(self._shards)
        source = target = accounts[0]
        for _ in range(50):
            source, target = caller.rng.sample(accounts, 2)
            if self._leaders.get(self._shards[source]) != self._leaders.get(self._shards[target]):
                break
        return source, target

    async def _snapshot(self, caller: Caller) -> Operation:
        accounts = list(self._shards)
        ops = [{"op": "get", "key": key} for key in accounts]
        return await self._txn(caller, "snapshot", {"accounts": accounts}, ops, is_write=False)

    async def _scan(self, caller: Caller) -> None:
        """List the accounts, in one page or in several. Each page is an operation."""
        first = f"/v1/kv?prefix=account-&limit={caller.rng.choice((3, 1000))}"
        target, number = first, 0
        while True:
            page = await caller.call(
                "page", "", {"number": number}, "GET", target, _page, is_write=False, conflicts=COMPACTED
            )
            if page.outcome != "ok" or page.result["next"] is None:
                return
            target, number = f"{first}&cursor={page.result['next']}", number + 1

    async def _rest(self, caller: Caller) -> Operation:
        """Poll a node until it holds no prepared transaction, for at most `REST_S`."""
        until = asyncio.get_running_loop().time() + REST_S
        while True:
            seen = await caller.call("rest", "", None, "GET", "/metrics", _intents, is_write=False)
            is_at_rest = seen.result is not None and not seen.result["intents"]
            if is_at_rest or asyncio.get_running_loop().time() >= until:
                return seen
            await asyncio.sleep(0.5)

    @staticmethod
    async def _txn(
        caller: Caller,
        kind: str,
        argument: dict[str, Any],
        ops: list[dict[str, Any]],
        put_value: int = 0,
        *,
        is_write: bool = True,
    ) -> Operation:
        def parse(reply: Reply) -> dict[str, Any]:
            results = json.loads(reply.body)["results"]
            return {
                "items": {
                    op["key"]: [int(result.get("value", put_value)), result["revision"]]
                    for op, result in zip(ops, results, strict=True)
                    if result["status"] != 404
                }
            }

        body = json.dumps({"then": ops}).encode()
        return await caller.call(
            kind, "", argument, "POST", "/v1/txn", parse, headers=JSON, body=body, is_write=is_write
        )

    # ---- shard leaders ---------------------------------------------------------------------------

    async def _learn_leaders(self, caller: Caller) -> None:
        now = asyncio.get_running_loop().time()
        if now < self._asked_at + ROUTES_S:
            return
        self._asked_at = now
        try:
            shards = (await self._ask(caller, "/v1/routes"))["shards"]
            self._leaders = {int(shard["id"]): shard["leader"] for shard in shards}
            for key, token in self._tokens.items():
                self._shards[key] = next(
                    each["id"] for each in shards if each["start"] <= token <= each["end"]
                )
            await self._spread(caller)
        except Lost, NotSent, KeyError:
            return

    async def _spread(self, caller: Caller) -> None:
        """Transfer leadership from the busiest node to the idlest: a restarted node leads no shards."""
        nodes = (await self._ask(caller, "/v1/nodes"))["nodes"]
        led = {node["id"]: 0 for node in nodes if node["up"]}
        for leader in self._leaders.values():
            if leader in led:
                led[leader] += 1
        most, least = max(led, key=led.__getitem__), min(led, key=led.__getitem__)
        own = [shard for shard, leader in self._leaders.items() if leader == most]
        for shard in own[: (led[most] - led[least]) // 2]:
            # A leader that moves away hands over first. Handing the shard back would stall the move.
            if (await self._ask(caller, f"/v1/shards/{shard}")).get("moves"):
                continue
            body = json.dumps({"to": least}).encode()
            # The transfer is refused if that node has no replica of the shard.
            if "to" in await self._ask(caller, f"/v1/shards/{shard}/transfer", "POST", body):
                self._leaders[shard] = least

    @staticmethod
    async def _ask(caller: Caller, target: str, method: str = "GET", body: bytes = b"") -> dict[str, Any]:
        connection = caller.connect()
        try:
            reply = await connection.request(method, target, JSON if body else {}, body, 2.0)
        finally:
            connection.close()
        content: dict[str, Any] = json.loads(reply.body)
        return content


@contextmanager
def _recording(caller: Caller, kind: str, argument: dict[str, Any]) -> Iterator[Items]:
    """Record a call of the Python client, which fills in the items."""
    items: Items = {}
    operation = caller.begin(kind, "", argument)
    try:
        yield items
    except KvError as error:
        caller.complete(operation, outcome_of(error), None, error.code)
        raise
    caller.complete(operation, "ok", {"items": items})


@contextmanager
def _viewing(caller: Caller) -> Iterator[Items]:
    """Record what one run of a function reads, however that run ends."""
    items: Items = {}
    operation = caller.begin("view", "", None)
    try:
        yield items
    finally:
        caller.complete(operation, "ok" if items else "refused", {"items": items})


def _balance(item: Item | None) -> list[int]:
    return [0, 0] if item is None else [int(item.value), item.revision]


def _page(reply: Reply) -> dict[str, Any]:
    page = json.loads(reply.body)
    items = {item["key"]: [int(item["value"]), item["revision"]] for item in page.get("items", ())}
    return {"items": items, "next": page.get("next")}


def _intents(reply: Reply) -> dict[str, int]:
    """Count the transactions that the node's replicas hold prepared, as leaders or as followers."""
    lines = reply.body.decode().splitlines()
    return {
        "intents": sum(int(float(line.split()[-1])) for line in lines if line.startswith("kv_txn_intents{"))
    }


def _receipt(number: int) -> str:
    return f"receipt-{number}"


def _receipt_reader(number: int) -> FinalRead:
    key = _receipt(number)

    def parse(reply: Reply) -> dict[str, Any]:
        if reply.status == 404:
            return {"items": {}}
        return {"items": {key: [int(reply.body), int(reply.headers["kv-revision"])]}}

    return lambda caller: caller.call(
        "receipt", key, None, "GET", f"/v1/kv/{quote(key, safe='')}", parse, is_write=False
    )
