"""Finds the things in a Redis that are not keys, and so are not copied, and the commands that we lack."""

import re
from collections.abc import Iterator

from kvstore.cli import output
from kvstore.cli.keys.redis_copy.connection import Error, fields_of
from kvstore.cli.keys.redis_copy.source import Readable

_GET_EVENTS = [b"CONFIG", b"GET", b"notify-keyspace-events"]
_USED = re.compile(rb"^cmdstat_([^:\s]+):calls=[1-9]", re.MULTILINE)
_NOT_FROM_PROGRAMS = {b"psync", b"replconf", b"sync", b"function|list", b"hpttl"}
"""Commands that Redis' replicas or an earlier import send."""


def warnings(source: Readable, target: Readable) -> Iterator[str]:
    libraries, events = source.exchange([[b"FUNCTION", b"LIST"], _GET_EVENTS])
    if isinstance(libraries, Error):
        if libraries.code == "NOPERM":
            yield "functions are not copied, and the source does not say whether it has any"
    elif libraries:
        names = b", ".join(sorted(fields_of(each)[b"library_name"] for each in libraries))
        yield f"functions are not copied, and the source has these libraries: {output.printable(names, 500)}"
    if isinstance(events, Error):
        yield "the setting notify-keyspace-events is not copied, and the source does not show it"
    elif any(events[1:]) and target.exchange([_GET_EVENTS]) != [events]:
        yield (
            "the setting of key events is not copied; if programs need them, run at the target: "
            f"CONFIG SET notify-keyspace-events {output.printable(events[1], 50)}"
        )


def missing_commands(source: Readable, target: Readable) -> Iterator[str]:
    """Yields a warning of the commands that the source has run and the target lacks."""
    [statistics] = source.exchange([[b"INFO", b"commandstats"]])
    if not isinstance(statistics, bytes):
        yield "the source refuses INFO, so it is unknown whether kvstore has all its programs' commands"
        return
    used = sorted(set(_USED.findall(statistics)) - _NOT_FROM_PROGRAMS)
    replies = target.exchange([[b"COMMAND", b"INFO", name] for name in used])
    if missing := b", ".join(name for name, reply in zip(used, replies, strict=True) if reply == [None]):
        yield (
            "the source has run commands that kvstore does not have; check that your programs do not need "
            f"them: {output.printable(missing.replace(b'|', b' ').upper(), 2000)}"
        )
