"""The client process of one store in `everyday`. It reads and writes lines of JSON.

The first line is a `Setup`, answered by null once the keys are stored. Each further line is a `Turn`,
answered by a `Tally` for each caller. A failed call ends the process. It may run with the `kvstore` of an
older revision.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, Literal, NamedTuple

import grpc
import msgspec

from kvstore.client import AsyncClient, Client
from kvstore.client.steps import Steps, run, run_async
from tests.bench.everyday_jobs import (
    JOBS,
    SESSION_TTL_S,
    TIMEOUT_S,
    Caller,
    EtcdCaller,
    EtcdClient,
    Job,
    Keys,
    OurCaller,
    Style,
)

FILL_COUNT_MAX = 100
FILL_BYTES_MAX = 500_000
"""Of the values in one transaction. In base64 they must fit into `limits.txn_bytes_max`."""
CHANNEL_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]

ClientKind = Literal["threads", "asyncio"]


class Setup(msgspec.Struct, frozen=True):
    api: str
    address: str
    client: ClientKind
    key_count: int
    value_bytes: int
    tag: bytes
    ca: str | None
    """The CA's file, if the store has TLS."""
    token: str | None


class Turn(msgspec.Struct, frozen=True):
    job: str
    caller_count: int
    seconds: float


class Tally(msgspec.Struct, frozen=True):
    call_count: int
    """Includes the first call, which is not timed."""
    per_s: float


class Runtime(NamedTuple):
    """Threads or tasks. For tasks, `together` and `read_line` return awaitables."""

    style: Style
    client: Callable[..., Any]
    grpc: Any
    barrier: Callable[[int], Any]
    together: Callable[[Sequence[Steps[Tally]]], Any]
    read_line: Callable[[], Any]


def main() -> None:
    setup = msgspec.json.decode(sys.stdin.readline(), type=Setup)
    if setup.client == "threads":
        run(take_turns(setup, THREADS))
    else:
        asyncio.run(run_async(take_turns(setup, TASKS)))


def take_turns(setup: Setup, runtime: Runtime) -> Steps[None]:
    client, new_caller = yield from _connect(setup, runtime)
    keys = Keys(setup.key_count, setup.tag)
    fill_count = max(1, min(FILL_COUNT_MAX, FILL_BYTES_MAX // setup.value_bytes))
    for some in batched(keys.stored, fill_count, strict=False):
        yield from new_caller().put_all(some)
    _answer(None)
    while line := (yield runtime.read_line()):
        turn = msgspec.json.decode(line, type=Turn)
        calls = partial(_calls, JOBS[turn.job], keys, runtime.barrier(turn.caller_count), turn.seconds)
        _answer((yield runtime.together([calls(new_caller()) for _ in range(turn.caller_count)])))
    yield client.close()


def _connect(setup: Setup, runtime: Runtime) -> Steps[tuple[Any, Callable[[], Caller]]]:
    """The client or channel, and a function that makes its callers."""
    value = b"v" * setup.value_bytes
    if setup.api == "ours":
        endpoint = f"https://{setup.address}" if setup.ca else setup.address
        kv = runtime.client(endpoint, timeout=TIMEOUT_S, tls=setup.ca, token=setup.token)
        return kv, partial(OurCaller, kv, runtime.style, value)
    if setup.ca:
        credentials = grpc.ssl_channel_credentials(Path(setup.ca).read_bytes())
        channel = runtime.grpc.secure_channel(setup.address, credentials, CHANNEL_OPTIONS)
    else:
        channel = runtime.grpc.insecure_channel(setup.address, CHANNEL_OPTIONS)
    etcd = EtcdClient(channel)
    session = yield etcd.grant(TTL=SESSION_TTL_S)
    return channel, partial(EtcdCaller, etcd, session.ID, runtime.style, value)


def _calls(job: Job, keys: Keys, barrier: Any, seconds: float, caller: Caller) -> Steps[Tally]:
    """One caller's turn. Its first call opens connections and watches, and so is not timed."""
    try:
        yield from job.steps(caller, keys)
    finally:
        yield barrier.wait()  # Also after a failure, or the other callers would wait for ever.
    call_count, began_s = 0, time.monotonic()
    while not call_count or time.monotonic() < began_s + seconds:
        key_count = yield from job.steps(caller, keys)
        if key_count != job.key_count:
            raise SystemExit(f"a call has found {key_count} keys, and not {job.key_count}")
        call_count += 1
    tally = Tally(1 + call_count, call_count / (time.monotonic() - began_s))
    caller.close()
    return tally


def _answer(answer: list[Tally] | None) -> None:
    print(msgspec.json.encode(answer).decode(), flush=True)


def _in_threads(callers: Sequence[Steps[Tally]]) -> list[Tally]:
    with ThreadPoolExecutor(len(callers)) as threads:
        return list(threads.map(run, callers))


async def _in_tasks(callers: Sequence[Steps[Tally]]) -> list[Tally]:
    return await asyncio.gather(*map(run_async, callers))


def _within(context: Any, block: Callable[[Any], Steps[None]]) -> None:
    with context as target:
        run(block(target))


async def _within_async(context: Any, block: Callable[[Any], Steps[None]]) -> None:
    async with context as target:
        await run_async(block(target))


async def _collect_async(items: Any) -> list[Any]:
    return [item async for item in items]


THREADS = Runtime(
    Style(run, _within, list, iter, next),
    Client,
    grpc,
    threading.Barrier,
    _in_threads,
    lambda: sys.stdin.readline(),
)
TASKS = Runtime(
    Style(run_async, _within_async, _collect_async, aiter, anext),
    AsyncClient,
    grpc.aio,
    asyncio.Barrier,
    _in_tasks,
    # The loop keeps running between turns, as the threads of a blocking client do.
    lambda: asyncio.to_thread(sys.stdin.readline),
)

if __name__ == "__main__":
    main()
