"""Transfers between accounts on all shards, at a steady rate, while a test injects faults."""

import asyncio
import json
import threading
import time
from collections.abc import Sequence
from random import Random
from types import TracebackType

from chaos.exchange import Connection, Lost, NotSent
from kvstore.client import Client

HEADERS = {"Content-Type": "application/json", "KV-Timeout": "5s"}
OPENING = 1000


def account(number: int) -> str:
    return f"account-{number}"


def open_accounts(client: Client, count: int) -> None:
    with client.batch() as batch:
        for number in range(count):
            batch.put(account(number), str(OPENING))


def balance(client: Client, count: int) -> int:
    """The sum of all accounts; fails if an account is missing."""
    found = client.get_all(*map(account, range(count)))
    assert None not in found, "an account is missing"
    return sum(int(each.value) for each in found if each is not None)


class Transfers:
    """Runs transfers in a thread until the `with` block ends."""

    def __init__(
        self, addresses: Sequence[str], accounts: int, per_s: float, seed: int = 1, clients: int = 16
    ) -> None:
        self.times_s: list[float] = []
        """The duration of each acknowledged transfer."""
        self._addresses = addresses
        self._accounts = accounts
        self._clients = clients
        self._pause_s = clients / per_s
        self._rng = Random(seed)
        self._is_over = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self) -> Transfers:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_over = True
        self._thread.join()

    @property
    def done(self) -> int:
        return len(self.times_s)

    async def _run(self) -> None:
        await asyncio.gather(*(self._client(number) for number in range(self._clients)))

    async def _client(self, number: int) -> None:
        connection = Connection(self._addresses[number % len(self._addresses)])
        due = time.monotonic() + self._rng.uniform(0.0, self._pause_s)
        while not self._is_over:
            # After a slow answer, do not catch up with a burst.
            due = max(due + self._pause_s, time.monotonic())
            await asyncio.sleep(due - time.monotonic())
            source, target = self._rng.sample(range(self._accounts), 2)
            ops = [
                {"op": "incr", "key": account(source), "by": -1},
                {"op": "incr", "key": account(target), "by": 1},
            ]
            begun = time.monotonic()
            try:
                reply = await connection.request(
                    "POST", "/v1/txn", HEADERS, json.dumps({"then": ops}).encode(), 7.0
                )
            except NotSent, Lost:
                await asyncio.sleep(0.1)
            else:
                if reply.status == 200:
                    self.times_s.append(time.monotonic() - begun)
        connection.close()
