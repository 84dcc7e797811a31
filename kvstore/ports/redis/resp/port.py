"""The state and metrics that all Redis connections of a node share."""

from collections import Counter
from functools import partial
from hashlib import blake2b
from typing import Final

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table of commands
from kvstore.base.runtime.measures import REQUEST_BOUNDS_S
from kvstore.ports.redis.engine.table import COMMANDS
from kvstore.ports.redis.resp import client_commands, info, pubsub, sentinel, server, transactions, waits  # noqa: F401 - handlers
from kvstore.ports.redis.resp.connection import Connection, Socket
from kvstore.ports.redis.resp.old_site import dismiss_clients
from kvstore.ports.redis.resp.refusals import Refusals
from kvstore.ports.redis.resp.shared_pipelines import shareable_commands
from kvstore.ports.redis.resp.slow_log import SlowLog
from kvstore.ports.redis.service.checks import Checks
from kvstore.ports.redis.service.copies import Copies
from kvstore.ports.redis.service.key_counts import KeyCounts
from kvstore.ports.redis.service.service import Redis
from kvstore.ports.redis.service.subscriptions import Subscriptions
from kvstore.service.backend import Backend

ERROR_CODES: Final = frozenset(
    b"ERR CROSSSLOT EXECABORT LOADING NOAUTH NOPERM NOSCRIPT OOM TRYAGAIN WRONGPASS WRONGTYPE".split()
)
"""The error codes that label `kv_redis_errors_total`. Codes that scripts invent are counted as `other`."""


class RedisPort:
    def __init__(self, backend: Backend, service: Redis) -> None:
        self.backend = backend
        self.service = service
        self.checks = Checks(backend)
        self.census = service.census
        self.subscriptions = Subscriptions(backend, self.census)
        self.is_sentinel = backend.config.redis.sentinel
        self.master = service.master
        self.master.on_switch = partial(sentinel.announce, self)
        self.master.on_stranded = partial(sentinel.send_clients_away, self)
        self.copies = Copies(backend)
        self.key_counts = KeyCounts(backend)
        self.shareable = shareable_commands(self)
        self.slow_log = SlowLog()
        self.refusals = Refusals(backend)
        self.now = backend.runtime.now
        self.started_s = self.now()
        self.connections: dict[int, Connection] = {}
        self.accepted_count = self.received_bytes = self.sent_bytes = 0
        start = f"{backend.view.me} {backend.runtime.wall_s()}"
        self.run_id = blake2b(start.encode(), digest_size=20).digest()
        self._id_base = int.from_bytes(self.run_id[:7]) >> 4
        """Client ids count up from this pseudo-random number, so CLIENT KILL with an id from another node or
        from before a restart matches no client. Ids stay below 2**53, so JavaScript reads them exactly."""
        self.address: str = (
            next((node.resp for node in backend.config.nodes if node.id == backend.view.me), "") or ""
        )
        self.is_stopping = False
        self.command_counts = dict.fromkeys((command.name for command in COMMANDS.values()), 0)
        self.command_seconds = dict.fromkeys(self.command_counts, 0.0)
        """The total latency by command name. A pipeline's time is divided evenly among its commands."""
        self.error_counts: Counter[str] = Counter()
        metrics = backend.metrics
        self.durations = metrics.histogram(
            "kv_redis_batch_duration_seconds",
            "Seconds from sending a batch of Redis commands to its replies, without blocking commands.",
            REQUEST_BOUNDS_S,
        ).of()
        self._commands = metrics.counter(
            "kv_redis_commands_total", "Commands that the Redis port has accepted.", ("command",)
        )
        self._errors = metrics.counter("kv_redis_errors_total", "Error replies of the Redis port.", ("code",))
        self._blocked = metrics.gauge("kv_redis_blocked_clients", "Redis connections in a blocking command.")
        metrics.on_scrape(self._fill_metrics)
        backend.access.on_change.append(self._authorize_again)
        backend.old_site.on_replaced.append(partial(dismiss_clients, self))

    def connect(self, socket: Socket, peer: tuple[str, int], certificate_name: str = "") -> Connection:
        """Registers a new client, whose address is `peer`. Call its `on_lost` when the socket closes."""
        self.accepted_count += 1
        connection = Connection(self, socket, self._id_base + self.accepted_count, peer, certificate_name)
        self.connections[connection.id] = connection
        return connection

    def stop(self) -> None:
        """Close each connection as soon as its commands are answered, so that its client tries another node.
        Idle connections stay open for now, because a command may be on its way."""
        self.is_stopping = True
        for connection in list(self.connections.values()):
            if connection.is_serving or connection.subscriber.count:
                connection.end()

    @property
    def blocked_count(self) -> int:
        return sum(each.pipeline.is_blocked for each in self.connections.values())

    def count_error(self, encoded: bytes) -> None:
        code = encoded[1:12].partition(b" ")[0]
        self.error_counts[code.decode() if code in ERROR_CODES else "other"] += 1

    def _authorize_again(self) -> None:
        for connection in list(self.connections.values()):
            connection.authorize_again()

    def _fill_metrics(self) -> None:
        self._blocked.of().value = self.blocked_count
        for code, error_count in self.error_counts.items():
            self._errors.of(code).value = error_count
        for name, command_count in self.command_counts.items():
            if command_count:
                self._commands.of(name).value = command_count
