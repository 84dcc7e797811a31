"""The operations on Redis' databases."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from kvstore.errors import KvError
from kvstore.node.replication.calls import ReadAnswer
from kvstore.ports.redis.engine.replies import CommandError, encode
from kvstore.ports.redis.service.batch import WINDOW, Batch
from kvstore.ports.redis.service.checks import Checks, may_publish
from kvstore.ports.redis.service.dispatch import Dispatch, EndWait, reply_for
from kvstore.ports.redis.service.runner import Runner
from kvstore.ports.redis.service.script_store import ScriptStore
from kvstore.ports.redis.service.scripts import Interpreter, Scripts
from kvstore.ports.redis.service.window import Window
from kvstore.reserved import REDIS
from kvstore.service.backend import Backend
from kvstore.service.context import Context
from kvstore.store.kv.queries import Revisions
from kvstore.store.redis.space import prefix_of


class Redis:
    def __init__(self, backend: Backend, start_interpreter: Callable[[], Interpreter | None]) -> None:
        self._backend = backend
        self._checks = Checks(backend)
        runner = self._runner = Runner(backend, Scripts(backend, start_interpreter))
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
            batch = self._permitted(context, batch)
        except KvError as error:
            done([reply_for(error)] * len(batch.steps))
            return _nothing_to_end
        except CommandError as error:
            done([encode(error.reply, batch.protocol)])
            return _nothing_to_end
        if batch.database == WINDOW:
            return self._window.run(context, batch, done)
        return self._script_store.run(batch, context.deadline, done)

    def _permitted(self, context: Context, batch: Batch) -> Batch:
        """The steps before the first that the caller may not run. Raises `CommandError` if there are none."""
        for count, step in enumerate(batch.steps):
            try:
                self._checks.check_step(context.caller, batch.database, step)
            except CommandError:
                if not count:
                    raise
                batch = replace(batch, steps=batch.steps[:count])
                break
        return batch if may_publish(context.caller) else replace(batch, may_publish=False)

    def revision(
        self,
        context: Context,
        database: int,
        done: Callable[[int | None, bytes | None], None],
        keys: Sequence[bytes],
    ) -> None:
        """Reads the revision for the `Watch` of each key; in the window, of a single one. `done` gets it, or
        an encoded error."""
        router, home = self._backend.router, keys[0] if database == WINDOW else prefix_of(database)

        def on_looked_up(replies: list[bytes]) -> None:
            if replies[0].startswith(b"-"):
                done(None, replies[0])
            else:
                shard = router.shard_of(home)
                router.read_then(shard, ("revision",), "linearizable", context.deadline, on_read, None, home)

        def on_read(answer: ReadAnswer | None, error: BaseException | None) -> None:
            if answer is not None:
                done(Revisions(*answer.value).newest, None)
            elif error is not None:
                done(None, reply_for(error))

        # This checks the grants. It also deletes the keys that are overdue, or that would count as a change.
        self.run(context, Batch(database, 2, [[b"exists", *keys]]), on_looked_up)


def _nothing_to_end(wants_reply: bool = False, /) -> None:
    pass
