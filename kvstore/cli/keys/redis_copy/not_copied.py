"""Finds the things in a Redis that are not keys, and so are not copied."""

from __future__ import annotations

from collections.abc import Iterator

from kvstore.cli import output
from kvstore.cli.keys.redis_copy.connection import Error, fields_of
from kvstore.cli.keys.redis_copy.source import Readable

_GET_EVENTS = [b"CONFIG", b"GET", b"notify-keyspace-events"]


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
