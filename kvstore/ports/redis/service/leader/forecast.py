"""Guesses which blocked commands a batch will serve, so that one round trip confirms all their clients. A
wrong guess costs only messages, or another round trip."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.service.leader.pending import PendingRequest, Waiters
from kvstore.ports.redis.service.wire import COMMANDS_MAX, NATIVE_DB, Command, Multi
from kvstore.store.redis.space import prefix_of

_SCRIPT_KEYS: Final = 16
"""The forecast assumes that a script adds one element to each of its keys, up to this many keys."""


def likely_served(requests: Iterable[PendingRequest], waiters: Waiters) -> Iterator[PendingRequest]:
    """Yields one blocked request for each element that `requests` seem to add to its keys."""
    added: Counter[bytes] = Counter()
    for database, words in islice(_commands_of(requests), COMMANDS_MAX):
        names, count = _additions(words)
        for name in names if database != NATIVE_DB else ():
            added[prefix_of(database) + layout.key_of(name)] += count
    chosen: set[PendingRequest] = set()
    for key, count in added.items():
        free = (each for each in waiters.by_key.get(key, ()) if each not in chosen)
        for pending in islice(free, count):
            chosen.add(pending)
            yield pending


def _commands_of(requests: Iterable[PendingRequest]) -> Iterator[tuple[int, Command]]:
    for pending in requests:
        for pipeline in pending.request.pipelines:
            for command in pipeline.commands:
                inner = command.commands if isinstance(command, Multi) else (command,)
                yield from ((pipeline.database, words) for words in inner if isinstance(words, list))


def _additions(words: Command) -> tuple[list[bytes], int]:
    """Returns the keys that a command may add to, and how many elements. The command may be malformed."""
    match words[0].lower():
        case b"lpush" | b"rpush":
            return words[1:2], len(words) - 2
        case b"zadd":
            return words[1:2], len(words) // 2 - 1
        case b"xadd":
            return words[1:2], 1
        case b"lmove" | b"rpoplpush":
            return words[2:3], 1
        case b"eval" | b"evalsha":
            return words[3 : 3 + _SCRIPT_KEYS], 1
    return [], 0
