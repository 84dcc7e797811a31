"""The Redis that is imported. It is sent only plain reads, because a read-only user may not use MULTI, WATCH
or scripts."""

import re
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from kvstore.cli import exit_codes, output
from kvstore.cli.failures import Failure
from kvstore.cli.keys.redis_copy.connection import Connection, Error, Unavailable, Words, fields_of
from kvstore.cli.keys.redis_copy.urls import Server

KEYS_AT_ONCE = 500
REPEAT = "repeat the command: it starts over, and doubles nothing"
_IS_CLUSTER = "the source is a node of a Redis Cluster, which cannot be imported"


class Readable(Protocol):
    """A database on either side of a copy."""

    database: int

    @property
    def server(self) -> Server: ...

    def exchange(self, commands: Sequence[Words]) -> list[Any]:
        """Sends a pipeline and returns its replies. An error that concerns only one command is returned as
        that command's reply. Other errors raise Failure."""


class Source:
    """A connection to the source. It is not reopened if it breaks, because after a restart or a failover the
    cursor of SCAN would skip keys. All methods raise Failure."""

    def __init__(self, server: Server, timeout_s: float) -> None:
        self.server = server
        self.database = server.database or 0
        try:
            self._connection = Connection(server, timeout_s)
        except Unavailable as error:
            raise Failure(f"cannot reach the source: {error}", exit_codes.UNAVAILABLE) from error

    def close(self) -> None:
        self._connection.close()

    def prepare(self, *, must_be_current: bool) -> None:
        """Checks what kind of server this is, and selects the database."""
        # Ask with both HELLO and INFO, because every user may send HELLO, while INFO may be denied.
        hello, replication = self.exchange([[b"HELLO", b"2"], [b"INFO", b"replication"]])
        facts = fields_of(hello) if isinstance(hello, list) else {}
        if facts.get(b"mode") == b"cluster":
            raise Failure(_IS_CLUSTER, exit_codes.USAGE)
        if facts.get(b"mode") == b"sentinel":
            raise Failure("the source is a Sentinel: name the Redis that it watches", exit_codes.USAGE)
        if isinstance(replication, bytes) and b"master_link_status:down" in replication:
            problem = "the source is a replica without a link to its master: its keys may be old"
            if must_be_current:
                raise Failure(problem, next_step="wait for the link, name the master, or leave out --prune")
            output.warn(problem)
        if self.database:
            _require(self, [b"SELECT", b"%d" % self.database])

    def key_count(self) -> int:
        return int(_require(self, [b"DBSIZE"]))

    def exchange(self, commands: Sequence[Words]) -> list[Any]:
        try:
            replies = self._connection.exchange(commands)
        except Unavailable as error:
            raise Failure(f"lost the source: {error}", exit_codes.UNAVAILABLE, REPEAT) from error
        for reply in replies:
            if not isinstance(reply, Error):
                continue
            if reply.code in ("MOVED", "ASK", "CLUSTERDOWN"):
                raise Failure(_IS_CLUSTER, exit_codes.USAGE)
            if reply.code == "NOAUTH":
                next_step = "put it in REDISCLI_AUTH, or in the URL: redis://USER:PASSWORD@HOST"
                raise Failure("the source needs a password", exit_codes.DENIED, next_step)
            if reply.code in ("LOADING", "BUSY", "MASTERDOWN", "TRYAGAIN"):
                raise Failure(f"the source is not ready: {reply.text}", exit_codes.UNAVAILABLE, REPEAT)
        return replies


def names_of(side: Readable) -> Iterator[list[bytes]]:
    """Yields the names of all keys, in pages. A name may come twice."""
    cursor = None
    while cursor != b"0":
        cursor, names = _require(side, [b"SCAN", cursor or b"0", b"COUNT", b"%d" % KEYS_AT_ONCE])
        yield names


def other_databases(side: Readable) -> dict[int, int]:
    """Returns the number of keys of each other database that has any, as far as the user may see it."""
    [info] = side.exchange([[b"INFO"]])
    if isinstance(info, bytes):
        counts = {int(number): int(keys) for number, keys in re.findall(rb"\ndb(\d+):keys=(\d+)", info)}
    else:
        counts = {}
        for number in range(16):
            selected, keys = side.exchange([[b"SELECT", b"%d" % number], [b"DBSIZE"]])
            if selected == b"OK":
                counts[number] = keys if isinstance(keys, int) else 0
        if counts:
            _require(side, [b"SELECT", b"%d" % side.database])
    return {number: keys for number, keys in counts.items() if keys and number != side.database}


def _require(side: Readable, words: Words) -> Any:
    [reply] = side.exchange([words])
    if isinstance(reply, Error):
        exit_code = exit_codes.DENIED if reply.code == "NOPERM" else exit_codes.FAILURE
        raise Failure(f"{side.server} refuses {words[0].decode()}: {reply.text}", exit_code)
    return reply
