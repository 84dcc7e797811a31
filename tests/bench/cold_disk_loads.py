"""The keys and the loads of `cold_disk`. A load takes the nodes' addresses, and returns its keys a second."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import batched

from kvstore.client import AsyncClient, Client

TAG = "{cold}"
TAGGED = f"{TAG}/user/"
SPREAD = "user/"
LAST_SESSION = f"{TAG}/last-session"
KEY_COUNT = 40_000
"""Under each of `TAGGED` and `SPREAD`."""
SESSION_COUNT = 5000
BATCH_COUNT = 1000
VALUE_BYTES = 1000
STRIDE = 5
"""A block of a table holds at most this many values, so keys this far apart share no read."""
CALLER_COUNT = 64
CALLS_S_MAX = 4.0
TIMEOUT_S = 60.0


def fill(kv: Client) -> None:
    for prefix in (TAGGED, SPREAD):
        for numbers in batched(range(KEY_COUNT), 500, strict=False):
            with kv.batch() as batch:
                for number in numbers:
                    batch.put(key_of(prefix, number), value_of(number))


def add_sessions(kv: Client, due_at: float) -> None:
    """Write keys that expire at `due_at` of the monotonic clock, and `LAST_SESSION`, which follows them."""
    for numbers in batched(random.sample(range(SESSION_COUNT), SESSION_COUNT), 500, strict=False):
        ttl_s = due_at - time.monotonic()
        with kv.batch() as batch:
            for number in numbers:
                batch.put(key_of(f"{TAG}/session/", number), value_of(number), ttl=ttl_s)
    kv.put(LAST_SESSION, "", ttl=due_at + 0.3 - time.monotonic())


def gets(prefix: str, addresses: Sequence[str]) -> float:
    async def get(kv: AsyncClient, number: int) -> None:
        item = await kv.get(key_of(prefix, number))
        if item is None or item.value != value_of(number):
            raise ValueError(f"{key_of(prefix, number)} has lost its value")

    return asyncio.run(_call_at_once(addresses, get, first=0))


def overwrites(prefix: str, addresses: Sequence[str]) -> float:
    async def put(kv: AsyncClient, number: int) -> None:
        await kv.put(key_of(prefix, number), value_of(number))

    return asyncio.run(_call_at_once(addresses, put, first=1))


def one_batch(addresses: Sequence[str]) -> float:
    began_at = time.monotonic()
    with Client(*addresses, timeout=TIMEOUT_S) as kv, kv.batch() as batch:
        for number in range(2, KEY_COUNT, KEY_COUNT // BATCH_COUNT):
            batch.put(key_of(TAGGED, number), value_of(number))
    return BATCH_COUNT / (time.monotonic() - began_at)


def scan(addresses: Sequence[str]) -> float:
    began_at = time.monotonic()
    with Client(*addresses, timeout=TIMEOUT_S) as kv:
        if (count := sum(1 for _ in kv.scan(prefix=TAGGED))) != KEY_COUNT:
            raise ValueError(f"the scan has found {count} of {KEY_COUNT} keys")
    return KEY_COUNT / (time.monotonic() - began_at)


def expiry(addresses: Sequence[str]) -> float:
    """Call it just before the sessions are due."""
    began_at = time.monotonic()
    with Client(*addresses, timeout=TIMEOUT_S) as kv, kv.watch(key=LAST_SESSION) as changes:
        if kv.get(LAST_SESSION) is not None and not changes.next(TIMEOUT_S):
            raise TimeoutError(f"the sessions have not expired within {TIMEOUT_S:.0f} s")
    return SESSION_COUNT / (time.monotonic() - began_at)


LOADS: dict[str, Callable[[Sequence[str]], float]] = {
    "gets": partial(gets, TAGGED),
    "spread-gets": partial(gets, SPREAD),
    "scan": scan,
    "batch": one_batch,
    "overwrites": partial(overwrites, TAGGED),
    "spread-overwrites": partial(overwrites, SPREAD),
    "expiry": expiry,
}
"""The reading ones come first, so that they find the tables as the fill has left them."""


def key_of(prefix: str, number: int) -> str:
    return f"{prefix}{number:05}"


def value_of(number: int) -> bytes:
    """Random, so that tables do not compress it."""
    return random.Random(number).randbytes(VALUE_BYTES)


async def _call_at_once(
    addresses: Sequence[str], call: Callable[[AsyncClient, int], Awaitable[None]], first: int
) -> float:
    """Each key is used once, so the load ends early if the keys run out."""
    numbers = list(range(first, KEY_COUNT, STRIDE))
    random.Random(first).shuffle(numbers)
    total_count, began_at = len(numbers), time.monotonic()

    async def keep_calling(kv: AsyncClient) -> None:
        while numbers and time.monotonic() < began_at + CALLS_S_MAX:
            await call(kv, numbers.pop())

    async with AsyncClient(*addresses, timeout=TIMEOUT_S) as kv:
        await asyncio.gather(*(keep_calling(kv) for _ in range(CALLER_COUNT)))
    return (total_count - len(numbers)) / (time.monotonic() - began_at)
