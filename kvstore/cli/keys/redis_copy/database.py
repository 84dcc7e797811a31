"""A connection to a Redis database that moves to another of its servers if one fails. The database is either
on kvstore's Redis port, or in the Redis that an export writes to."""

import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from kvstore import phrases
from kvstore.cli import exit_codes
from kvstore.cli.failures import Failure
from kvstore.cli.keys.redis_copy.connection import Connection, Error, Unavailable, Words, fields_of
from kvstore.cli.keys.redis_copy.source import REPEAT
from kvstore.cli.keys.redis_copy.urls import Server

TEMPORARY_PREFIX = b"kvctl-import:"
TEMPORARY_MS = 600_000
"""The time to live of a temporary key, from its last write."""
_TEMPORARY_NAMES = TEMPORARY_PREFIX + b"[0-9a-f]" * 32
_ATTEMPTS_MAX = 5
_PAUSE_S = 0.2
_REDIS_STRING_BYTES = 512 << 20


def temporary_name() -> bytes:
    """Returns a new name for a temporary key. Attempts must not share one, because a write of an earlier
    attempt may still run."""
    return TEMPORARY_PREFIX + secrets.token_hex(16).encode()


class Database:
    def __init__(
        self, servers: Sequence[Server], database: int, timeout_s: float, *, port_option: str | None
    ) -> None:
        """`port_option` is the option with which a user names the Redis port, or None if the server is
        another Redis. Raises Failure."""
        self._is_port = port_option is not None
        self._title = "the Redis port" if self._is_port else "the target"
        self.database = database
        self._servers = deque(servers)
        self._timeout_s = timeout_s
        self._connection: Connection | None = None
        self.write_bytes_max = 0
        self.unfinished: list[bytes] = []
        """The temporary keys in use. If the connection moves to another node, they are deleted, because the
        interrupted work starts over."""
        self._connect(
            port_option and f"check that the nodes run, or name the port: {port_option} redis://HOST:PORT"
        )

    @property
    def server(self) -> Server:
        return self._servers[0]

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _connect(self, next_step: str | None) -> None:
        deadline = time.monotonic() + self._timeout_s
        while True:
            for _ in range(len(self._servers)):
                self.close()
                self._servers.rotate(-1)
                try:
                    self._connection = Connection(self.server, self._timeout_s)
                    return self._prepare()
                except Unavailable as error:
                    problem = str(error)
                except BaseException:
                    self.close()
                    raise
            if time.monotonic() >= deadline:
                self.close()
                raise Failure(f"cannot use {self._title}: {problem}", exit_codes.UNAVAILABLE, next_step)
            time.sleep(_PAUSE_S)

    def _prepare(self) -> None:
        if self._is_port:
            if b"kvstore_version:" not in self.ask(b"INFO", b"server"):
                next_step = "to copy into a Redis, use `kvctl export --to URL`"
                raise Failure(
                    f"{self.server} is not the Redis port of a kvstore node", exit_codes.USAGE, next_step
                )
            self.write_bytes_max = int(self.ask(b"CONFIG", b"GET", b"proto-max-bulk-len")[1])
            # With this name, an export can read a standby, or a cluster that a switchover has replaced.
            self.ask(b"CLIENT", b"SETNAME", b"stale-reads")
        else:
            if fields_of(self.ask(b"HELLO", b"2")).get(b"mode") in (b"cluster", b"sentinel"):
                raise Failure(
                    f"{self.server} is a Sentinel or part of a Redis Cluster: name a single Redis",
                    exit_codes.USAGE,
                )
            self.write_bytes_max = _REDIS_STRING_BYTES
        self.ask(b"SELECT", b"%d" % self.database)
        # Wait until the database has a leader, without which this read is not answered.
        self.ask(b"EXISTS", TEMPORARY_PREFIX)
        self.delete_unfinished()

    def old_site_warning(self) -> str:
        """Returns what the port tells other clients if its cluster has old data, or ""."""
        with closing(Connection(self.server, self._timeout_s)) as plain:
            _, reply = plain.exchange([(b"SELECT", b"%d" % self.database), (b"EXISTS", TEMPORARY_PREFIX)])
        is_old = isinstance(reply, Error) and reply.code == "MASTERDOWN"
        return str(reply.text.partition(" ")[2].partition(". ")[0]) if is_old else ""

    def delete_unfinished(self) -> None:
        if self.unfinished:
            self.ask(b"DEL", *self.unfinished)
            self.unfinished.clear()

    def retrying[Result](self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Calls `work`. If the node fails, connects to the next node and calls `work` again. So `work` must
        be safe to repeat, wherever it was interrupted."""
        for _ in range(_ATTEMPTS_MAX):
            try:
                return work(*arguments)
            except Unavailable as error:
                problem = str(error)
            self._connect(REPEAT)
        raise Failure(f"{self._title} keeps failing: {problem}", exit_codes.UNAVAILABLE, REPEAT)

    def delete_leftovers(self) -> bool:
        """Deletes the temporary keys of interrupted copies. Returns whether other keys exist."""
        cursor = None
        while cursor != b"0":
            cursor, names = self.ask(b"SCAN", cursor or b"0", b"MATCH", _TEMPORARY_NAMES, b"COUNT", b"1000")
            if names:
                self.ask(b"DEL", *names)
        return self.ask(b"RANDOMKEY") is not None

    def delete(self, names: list[bytes]) -> None:
        for result in self.run([[[b"DEL", name]] for name in names]):
            if isinstance(result, Error):
                raise Failure(f"{self.server} refuses DEL: {result.text}")

    def exchange(self, commands: Sequence[Words]) -> list[Any]:
        """Sends a pipeline, and repeats it at another node if needed, so the commands must be safe to repeat.
        That includes SCAN, because a cursor of the Redis port is valid at every node."""
        return self.retrying(self._exchange_once, commands)

    def _exchange_once(self, commands: Sequence[Words]) -> list[Any]:
        assert self._connection is not None
        return [
            self._of_one_key(each) if isinstance(each, Error) and each.code != "NOPERM" else each
            for each in self._connection.exchange(commands)
        ]

    def ask(self, *words: bytes) -> Any:
        """Runs a command without which the copy cannot go on."""
        [reply] = self.run([[words]])
        if isinstance(reply, Error):
            raise Failure(f"{self.server} refuses {words[0].decode()}: {reply.text}")
        return reply[0]

    def run(self, transactions: Sequence[Sequence[Words]]) -> list[list[Any] | Error]:
        """Runs the transactions in one pipeline. Returns for each its replies, or its first error.

        Raises Unavailable, or Failure after an error that other keys would get too."""
        assert self._connection is not None
        blocks = [each if len(each) == 1 else [[b"MULTI"], *each, [b"EXEC"]] for each in transactions]
        replies = iter(self._connection.exchange([words for block in blocks for words in block]))
        results: list[list[Any] | Error] = []
        for block in blocks:
            own = [next(replies) for _ in block]
            ran = own[-1] if len(block) > 1 and isinstance(own[-1], list) else own
            error = next((each for each in ran if isinstance(each, Error)), None)
            results.append(ran if error is None else self._of_one_key(error))
        return results

    def _of_one_key(self, error: Error) -> Error:
        text = f"{self.server}: {error.text}"
        error = Error(error.text.removeprefix("EXECABORT Transaction discarded because of: "))
        if error.code in ("TRYAGAIN", "LOADING", "BUSY") or error.text.startswith(
            (phrases.OUTCOME_UNKNOWN, "ERR max number of clients")
        ):
            raise Unavailable(text)
        if error.code in ("NOAUTH", "NOPERM", "WRONGPASS"):
            next_step = f"set KVCTL_TOKEN to the token of a user with the grant `redis {self.database}`"
            if not self._is_port:
                next_step = "name a user who may read and write all keys: redis://USER:PASSWORD@HOST"
            raise Failure(text, exit_codes.DENIED, next_step)
        if error.code in ("OOM", "READONLY", "MISCONF", "NOREPLICAS"):
            raise Failure(text, next_step=f"when {self._title} takes writes again, {REPEAT}")
        return error
