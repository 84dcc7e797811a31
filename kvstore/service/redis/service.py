"""The operations on Redis' databases."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.errors import KvError
from kvstore.node.replication.calls import ReadAnswer
from kvstore.reserved import REDIS
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.service.redis.batch import WINDOW, Batch
from kvstore.service.redis.dispatch import Dispatch, EndWait, reply_for
from kvstore.service.redis.runner import Runner
from kvstore.service.redis.script_store import ScriptStore
from kvstore.service.redis.scripts import Scripts
from kvstore.service.redis.window import Window
from kvstore.store.kv.queries import Revisions
from kvstore.store.redis.space import prefix_of


class Redis:
    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self.scripts = Scripts(backend)
        runner = Runner(backend, self.scripts.ask)
        self.on_forwarded = runner.on_forwarded
        dispatch = Dispatch(backend, runner)
        self._script_store = ScriptStore(backend, dispatch)
        self._window = Window(backend, dispatch)

    def run(self, context: Context, batch: Batch, done: Callable[[list[bytes]], None]) -> EndWait:
        """Runs the first steps of a batch, each at most once, and calls `done` with their encoded replies.

        There is at least one reply. The steps without one have not run, and belong into the next batch.
        Failures are replies too."""
        try:
            self._backend.guard.check_reserved(REDIS, "Redis commands")
        except KvError as error:
            done([reply_for(error)] * len(batch.steps))
            return lambda wants_reply=False: None
        if batch.database == WINDOW:
            return self._window.run(context, batch, done)
        return self._script_store.run(batch, context.deadline, done)

    def revision(
        self,
        context: Context,
        database: int,
        done: Callable[[int | None, bytes | None], None],
        home: bytes = b"",
    ) -> None:
        """Reads the revision for a `Watch`. `done` gets it, or an encoded error. See `Batch.home`."""

        def on_read(answer: ReadAnswer | None, error: BaseException | None) -> None:
            if answer is not None:
                done(Revisions(*answer.value).newest, None)
            elif error is not None:
                done(None, reply_for(error))

        if database == WINDOW and (refusal := self._window.check_watch(context, home)):
            done(None, refusal)
            return
        router, key = self._backend.router, home if database == WINDOW else prefix_of(database)
        router.read_then(
            router.shard_of(key), ("revision",), "linearizable", context.deadline, on_read, None, key
        )
