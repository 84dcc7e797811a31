"""A Redis port on an `ApiNode`, with a stand-in for the service whose answers a test can hold back."""

from collections import defaultdict

from kvstore.ports.redis.engine.database import Database, Limits
from kvstore.ports.redis.engine.execution import run_command, run_multi
from kvstore.ports.redis.engine.outcomes import Blocked, finish
from kvstore.ports.redis.engine.replies import encode
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.ports.redis.service import messages
from kvstore.ports.redis.service.wire import Multi
from kvstore.store import commands
from tests.support.api_node import ApiNode
from tests.support.redis_calls import PortClient
from tests.unit.ports.redis.engine.memory import MemoryRecords


class MemoryService:
    """Runs batches on records in memory, and writes their messages to the node's shards. It ignores watches,
    and a blocked command is never woken."""

    def __init__(self, router, census, master):
        self._router = router
        self.census = census
        self.master = master
        self._records = defaultdict(MemoryRecords)
        self.batches = []
        self.steps_max = 1000
        self.held = None
        """If it is a list, batches wait there as functions that run them."""
        self.waits = []
        self.error = None
        """The reply to every step and to WATCH, if it is set."""

    def run(self, context, batch, done, connected_at=None):
        self.batches.append(batch)
        wait = []

        def run():
            replies = [self.error or self._run(batch, step) for step in batch.commands[: self.steps_max]]
            if isinstance(replies[0], Blocked):
                wait.append(encode(replies[0].reply, batch.protocol))
                self.waits.append(wait)
            else:
                done(replies)

        def cancel(is_answered=False):
            self.waits = [each for each in self.waits if each is not wait]
            if wait and is_answered:
                done(wait)

        run() if self.held is None else self.held.append(run)
        return cancel

    def revision(self, context, database, done, keys):
        done(None if self.error else len(self.batches), self.error)

    def _run(self, batch, step):
        records = self._records[batch.database]
        records.subscribers = [self.census.own]
        database = Database(records, Limits(), batch.protocol)
        work = run_multi(database, step.commands) if isinstance(step, Multi) else run_command(database, step)
        reply = finish(work)
        if published := records.published:
            key, records.published = messages.key_of(batch.database), []
            command = commands.encode(None, [commands.put(key, messages.pack(published))])
            self._router.write(self._router.shard_of(key), command, False, 1e9, key)
        return reply


class PortNode(ApiNode):
    def __init__(self, **options):
        super().__init__(**options)
        self.redis.service = self.redis = MemoryService(self.router, self.redis.census, self.redis.master)
        self.port = RedisPort(self.api.service.backend, self.redis)

    def client(self, certificate_name=""):
        return PortClient(self.port, lambda: self.runtime.run(0.2), certificate_name)

    def metric(self, line_start):
        text = self.api.metrics.exposition().decode()
        return next(
            float(line.split()[-1]) for line in text.splitlines() if line.startswith(line_start + " ")
        )
