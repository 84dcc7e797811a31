"""Keeps large values out of the answers that a shard stores for resent requests.

GETEX writes only a deadline, but its answer has the whole value. The stored answer names the key instead, and
a resent request gets the value from the shard's history.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

from kvstore.ports.redis.service.wire import InPieces, Ran, pack
from kvstore.store.format import records
from kvstore.store.kv import history
from kvstore.store.machine import Machine

_SHOWN: Final = slice(1, None)
"""The part of a stored value that is sure to appear in a reply: all but the first byte, which may hold the
key's type instead of data."""


class Abridged(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A stored answer (`Ran`) in which large values are replaced by their keys."""

    revision: int
    parts: list[tuple[bytes, bytes]]
    """Pairs of a literal piece of the answer and a key. In the full answer, that key's value at `revision`
    follows the piece."""
    end: bytes


_unpack: Final = msgspec.msgpack.Decoder(Ran | Abridged | InPieces).decode


def abridge(answer: bytes, revision: int, values: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Replaces values in the answer by their keys. `values` has the keys with their values at `revision`, in
    the order in which they may appear. The search stops at the first value that it does not find, so that the
    answer is scanned only once."""
    parts, start = [], 0
    for key, value in values:
        shown = value[_SHOWN]
        if (at := answer.find(shown, start)) < 0:
            break
        parts.append((answer[start:at], key))
        start = at + len(shown)
    return pack(Abridged(revision, parts, answer[start:])) if parts else answer


def restore(stored: bytes, machine: Machine) -> bytes | None:
    """Returns the whole answer, or None if the shard no longer has one of its values. Raises: Fatal."""
    found = _unpack(stored)
    if not isinstance(found, Abridged):
        return stored
    if found.revision < machine.compacted:
        return None
    pieces = []
    for piece, key in found.parts:
        if (head := history.record_at(machine.engine, key, found.revision)) is None:
            # The shard has split since, and the key is now in the other new shard.
            return None
        pieces += [piece, records.value_and_attributes(head, machine.engine)[0][_SHOWN]]
    return b"".join([*pieces, found.end])
