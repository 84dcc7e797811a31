"""Reads a checkpoint or a fetched snapshot completely, in short steps with rests between them.

The steps run in a thread, because they wait for the disk. They hold the GIL and so stall the event loop,
which is why they must be short.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import closing
from functools import partial
from hashlib import sha256
from typing import Final

import msgspec

from kvstore.base.runtime.promises import in_thread, sleep
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Corrupt, Fatal, Unavailable
from kvstore.node.disk.tablets import Tablets
from kvstore.raft.messages import Entry
from kvstore.store.engine import walks
from kvstore.store.engine.interface import Engine
from kvstore.store.engine.overlay import Overlay
from kvstore.store.format import keys
from kvstore.store.machine import Machine

THREAD: Final = "scrub"
NONSTOP, URGENT, BACKGROUND = 0, 2, 100
"""After each step, a scrub pauses for this many times the step's duration. An urgent one only has to leave
the GIL to the event loop, so its hashing counts as part of the pause. Even without pauses, the loop has a
turn between any two steps."""
REST_S_MAX: Final = 0.8
"""The longest pause. On a busy node a step seems long because it waits for the event loop, and multiplying
that time would stall the scrub."""

HASHING: Final = True
type Reading = Generator[bytes | bool | None]
"""A generator that reads a tablet. It yields None after each step, and its result at the end. It yields
`HASHING` within a step whose remainder only hashes, which releases the GIL."""


def is_damage(error: BaseException) -> bool:
    """Whether the error of a read is the tablet's fault, and not, say, a full disk or an `IncompleteCopy`."""
    return type(error) in (Corrupt, Fatal)


async def paced(runtime: Runtime, reading: Reading, rest_times: int, is_wanted: Callable[[], bool]) -> bytes:
    """Runs a reading with pauses, and returns its result. Raises: its errors; Unavailable, once `is_wanted`
    returns False."""
    while is_wanted():
        began_at = runtime.now()
        result = await in_thread(runtime, partial(next, reading), thread=THREAD)
        if isinstance(result, bytes):
            return result
        held_s = runtime.now() - began_at
        if result is HASHING:
            await in_thread(runtime, partial(next, reading), thread=THREAD)
        took_s = runtime.now() - began_at
        rest_s = rest_times * held_s - (took_s - held_s) if rest_times == URGENT else rest_times * took_s
        await sleep(runtime, min(REST_S_MAX, max(0.0, rest_s)))
    await in_thread(runtime, reading.close, thread=THREAD)
    raise Unavailable("the scrub was interrupted")


def checksums(tablets: Tablets, path: str) -> Reading:
    """Verifies the engine's checksums. The result is empty."""
    with closing(tablets.open_read_only(path)) as engine:
        yield from engine.reload()
        for _ in walks.pages(engine):
            yield None
    yield b""


def digest(tablets: Tablets, path: str, entries: Sequence[Entry]) -> Reading:
    """Like `checksums`, but the result is a hash of all records, as they would be after applying
    `entries`."""
    content = sha256()
    with closing(tablets.open_read_only(path)) as stored:
        yield from stored.reload()
        engine: Engine = Overlay(stored)
        machine = Machine(engine)
        while entries:
            entries = entries[len(machine.apply_slice(entries[:64], wants_results=False)) :]
            yield None
        for page in walks.pages(engine):
            # Leave out the Raft configuration. If the cluster was founded by nodes of different releases,
            # they may have encoded the same configuration differently.
            compared = (pair for pair in page if pair[0] != keys.CONFIGURATION)
            encoded = b"".join(map(msgspec.msgpack.encode, compared))
            yield HASHING
            content.update(encoded)
            yield None
    yield content.digest()
