"""Lets every database use the loaded scripts, which lie in database 0.

There they are records like any other. Another database may lie in another shard. So the node that takes a
batch for it sends SCRIPT to database 0, loads the scripts of EVAL there, and turns EVALSHA into EVAL. It
reads each script linearizably, once for a batch: no node can go on using a script after SCRIPT FLUSH.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import takewhile
from typing import Final, TypeGuard

from msgspec.structs import replace

from kvstore.base.runtime.promises import Promise, then
from kvstore.base.runtime.turns import Slices
from kvstore.errors import KvError, TooLarge, Unavailable
from kvstore.ports.redis.engine import stored_scripts
from kvstore.ports.redis.engine.commands.scripts import has_valid_key_count
from kvstore.ports.redis.service.batch import WINDOW, Batch, Multi, Step, distinct_commands
from kvstore.ports.redis.service.dispatch import PARCEL_BYTES_MAX, Dispatch, EndWait, reply_for
from kvstore.service.backend import Backend
from kvstore.store.kv.ops import Item
from kvstore.store.redis.space import prefix_of

_WITH_SOURCE: Final = {b"evalsha": b"eval", b"evalsha_ro": b"eval_ro"}
_EVALS: Final = frozenset({*_WITH_SOURCE, *_WITH_SOURCE.values()})
_USING_STORE: Final = _EVALS | {b"script"}
_LOOKUPS_MAX: Final = 16
"""No further step joins a batch once it has needed this many scripts."""


class ScriptStore:
    def __init__(self, backend: Backend, dispatch: Dispatch) -> None:
        self._backend = backend
        self._dispatch = dispatch

    def run(self, batch: Batch, deadline: float, done: Callable[[list[bytes]], None]) -> EndWait:
        """As `Dispatch.run`."""
        if batch.database in (0, WINDOW) or not any(map(_needs_store, batch.steps)):
            return self._dispatch.run(batch, deadline, done)
        first: list[Step]
        if first := list(takewhile(_is_script_command, batch.steps)):
            return self._dispatch.run(replace(batch, database=0, steps=first), deadline, done)
        is_wanted = True
        end_run: EndWait | None = None

        def end_wait(wants_reply: bool = False, /) -> None:
            nonlocal is_wanted
            is_wanted = is_wanted and wants_reply
            if end_run is not None:
                end_run(wants_reply)

        def on_replies(replies: list[bytes]) -> None:
            nonlocal end_run
            end_run = None
            if is_wanted:
                done(replies)

        def on_steps(steps: list[Step] | None, error: BaseException | None) -> None:
            nonlocal end_run
            if steps is not None:
                end_run = self._dispatch.run(replace(batch, steps=steps), deadline, on_replies)
            elif error is not None:
                on_replies([reply_for(error)] * (1 if isinstance(error, TooLarge) else len(batch.steps)))

        then(_Sources(self._backend, self._dispatch, deadline).put_into(batch.steps), on_steps)
        return end_wait


class _Sources:
    """The scripts of one batch."""

    def __init__(self, backend: Backend, dispatch: Dispatch, deadline: float) -> None:
        self._router = backend.router
        self._bytes_max = backend.config.redis.write_bytes_max
        self._dispatch = dispatch
        self._deadline = deadline
        self._found: dict[bytes, bytes | None] = {}
        self._byte_count = 0
        self._slices = Slices(backend.turns)

    async def put_into(self, steps: list[Step]) -> list[Step]:
        """Returns the first steps, at least one, with their scripts' sources. Raises: NotApplied."""
        prepared: list[Step] = []
        for step in takewhile(lambda step: not _is_script_command(step), steps):
            try:
                prepared.append(await self._prepared(step))
            except KvError:
                if not prepared:
                    raise
                break
            if self._byte_count >= PARCEL_BYTES_MAX or len(self._found) >= _LOOKUPS_MAX:
                break
        return prepared

    async def _prepared(self, step: Step) -> Step:
        if isinstance(step, Multi):
            return replace(step, commands=[await self._in_multi(words) for words in step.commands])
        return await self._with_source(step) if _is_eval(step) else step

    async def _in_multi(self, words: list[bytes] | bytes) -> list[bytes] | bytes:
        """SCRIPT LOAD and EXISTS run before the MULTI, and their replies take their place. SCRIPT FLUSH must
        not run unless the MULTI does, so it is refused."""
        await self._slices.pause()
        if _is_eval(words):
            return await self._with_source(words)
        if _is_script_command(words) and words[1].lower() != b"flush":
            return await self._run_in_store(words)
        return words

    async def _with_source(self, words: list[bytes]) -> list[bytes]:
        name, script, *rest = words
        if name.lower() not in _WITH_SOURCE:
            if has_valid_key_count(words):
                await self._load(script)
            return words
        source = await self._find(script.lower()) if len(script) == stored_scripts.SHA_BYTES else None
        if source is None:
            # The database has no scripts of its own, so it answers NOSCRIPT.
            return words
        self._byte_count += len(source)
        if self._byte_count > self._bytes_max + PARCEL_BYTES_MAX:
            raise TooLarge("with its scripts' sources, the MULTI is larger than redis.write_bytes_max")
        return [_WITH_SOURCE[name.lower()], source, *rest]

    async def _load(self, source: bytes) -> None:
        """If the script is refused, EVAL says why."""
        sha = stored_scripts.sha_of(source)
        if await self._find(sha) is None:
            await self._run_in_store([b"script", b"load", source])

    async def _run_in_store(self, words: list[bytes]) -> bytes:
        replies: Promise[list[bytes]] = Promise()
        self._dispatch.run(Batch(0, 2, [words]), self._deadline, replies.resolve)
        [reply] = await replies
        if reply.startswith((b"-TRYAGAIN", b"-ERR outcome unknown")):
            raise Unavailable("database 0, which keeps the scripts, did not answer in time")
        if words[1].lower() == b"load" and not reply.startswith(b"-"):
            self._found[stored_scripts.sha_of(words[2])] = words[2]
        return reply

    async def _find(self, sha: bytes) -> bytes | None:
        if sha not in self._found:
            key, router = prefix_of(0) + stored_scripts.key_of(sha), self._router
            try:
                answer = await router.read(
                    router.shard_of(key), ("get", key, None), "linearizable", self._deadline, key=key
                )
            except KvError as error:
                raise Unavailable(f"the scripts in database 0 could not be read: {error}") from error
            self._found[sha] = None if answer.value is None else Item(*answer.value).value
        return self._found[sha]


def _needs_store(step: Step) -> bool:
    return any(words[0].lower() in _USING_STORE for words in distinct_commands(step))


def _is_eval(words: list[bytes] | bytes) -> TypeGuard[list[bytes]]:
    """In a MULTI, bytes are a reply that the connection has made."""
    return isinstance(words, list) and len(words) > 2 and words[0].lower() in _EVALS


def _is_script_command(step: Step | bytes) -> TypeGuard[list[bytes]]:
    return isinstance(step, list) and len(step) > 1 and step[0].lower() == b"script"
