"""Builds, packs and validates the commands in NORMAL log entries.

A request's identity is its session and sequence number, by which a retry is recognized. A tablet is the
database of one replica.

An entry's payload is the msgpack array `[clock_ms, command, ...]`, and a command is `[identity or None, op,
...]`. The node that accepts a request packs the command once. The same bytes reach every tablet; the leader
only concatenates them.

Apply trusts the contents of an entry, so bytes from outside the process must pass `check` first.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from kvstore.errors import InvalidArgument
from kvstore.store.format.bounds import StoreLimits
from kvstore.store.kv.ops import (
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    INCR,
    LIMITS,
    OPTION_LEVELS,
    PUT,
    Delete,
    DeleteOptions,
    DeleteRange,
    Expire,
    Incr,
    Put,
    PutOptions,
    SetLimits,
)
from kvstore.store.ops import COPYING_CODES, OPS, Op, Packed, Runs, checked
from kvstore.store.request_identity import RequestIdentity, check_identity
from kvstore.store.splits.ops import SEAL
from kvstore.store.txn.ops import FIELD_LEVELS, FIELDS, GET, Get, transaction_of

# Re-exported, so that code which only builds commands needs no other import.
__all__ = ["DELETE", "DELETE_RANGE", "EXPIRE", "INCR", "LIMITS", "PUT"]
__all__ += ["Op", "Packed", "RequestIdentity"]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def put(
    key: bytes,
    value: bytes,
    *,
    content_type: str | None = None,
    if_revision: int | None = None,
    if_absent: bool = False,
    if_present: bool = False,
    prev: bool = False,
    ttl_ms: int | None = None,
    lease: bytes | None = None,
) -> Op:
    options: PutOptions = {}
    if content_type is not None:
        options["content_type"] = content_type
    if ttl_ms is not None:
        options["ttl_ms"] = ttl_ms
    if lease is not None:
        options["lease"] = lease
    _add_conditions(options, if_revision, if_present=if_present, prev=prev)
    if if_absent:
        options["if_absent"] = True
    return Put(key, value, options) if options else [PUT, key, value]


def delete(key: bytes, *, if_revision: int | None = None, if_present: bool = False, prev: bool = False) -> Op:
    options: DeleteOptions = {}
    _add_conditions(options, if_revision, if_present=if_present, prev=prev)
    return Delete(key, options) if options else [DELETE, key]


def _add_conditions(options: DeleteOptions, if_revision: int | None, *, if_present: bool, prev: bool) -> None:
    if if_revision is not None:
        options["if_revision"] = if_revision
    if if_present:
        options["if_present"] = True
    if prev:
        options["prev"] = True


def incr(key: bytes, by: int = 1, min_value: int | None = None, max_value: int | None = None) -> Incr:
    return Incr(key, by, min_value, max_value)


def delete_range(start: bytes, end: bytes | None, *, limit: int | None = None) -> Op:
    return DeleteRange(start, end, {"limit": limit}) if limit is not None else [DELETE_RANGE, start, end]


def set_limits(limits: StoreLimits) -> SetLimits:
    return SetLimits(limits)


def expire(term: int, limit: int) -> Expire:
    return Expire(term, limit)


def encode(identity: RequestIdentity | Sequence[Any] | None, ops: Iterable[Op]) -> bytes:
    """Packs one command. `ops` may be empty if the identity only acknowledges earlier results."""
    return _encode([identity, *ops])


def decode(command: bytes) -> tuple[RequestIdentity | None, list[Packed]]:
    parts = _decode(command)
    return (None if parts[0] is None else RequestIdentity(*parts[0])), parts[1:]


def grows(command: bytes) -> bool:
    """Whether the command has an op of a kind that may need disk space, whatever its content."""
    _identity, ops = decode(command)
    return any(Runs.ON_FULL_DISK not in OPS[op[0]].shape.SPEC.runs for op in ops)


def copies(ops: Iterable[Packed]) -> bool:
    """Whether a command with these ops may copy far more stored data than its own size."""
    for op in ops:  # noqa: SIM110 - every write passes here, and a generator costs more
        if op[0] in COPYING_CODES or (type(op[-1]) is dict and "prev" in op[-1]):
            return True
    return False


def payload(clock_ms: int, commands: Sequence[bytes]) -> bytes:
    """Builds the payload of a NORMAL entry without packing the commands again."""
    count = len(commands) + 1
    if count < 16:
        head = bytes((0x90 | count,))
    elif count < 1 << 16:
        head = b"\xdc" + count.to_bytes(2, "big")
    else:
        head = b"\xdd" + count.to_bytes(4, "big")
    return b"".join((head, _encode(clock_ms), *commands))


def clock_of(packed: bytes) -> int:
    clock_ms: int = _decode(packed)[0]
    return clock_ms


def has_seal(packed: bytes) -> bool:
    """Whether the payload of a NORMAL entry has a command that tries to seal the shard."""
    return any(op[0] == SEAL for command in _decode(packed)[1:] for op in command[1:])


def parts_used(command: bytes) -> Iterator[int | str]:
    """Yields the op codes and option names in the command, including those in the branches of
    transactions, and the compared fields that have a feature level."""
    _identity, ops = decode(command)
    for op in ops:
        transaction = transaction_of(op)
        if transaction is not None:
            ops += (*transaction.then, *transaction.otherwise)
            compared = {field for _, field, *_ in transaction.compares}
            yield from (name for name in FIELD_LEVELS if FIELDS[name] in compared)
        yield op[0]
        if isinstance(op[-1], dict):
            yield from op[-1]


def parts_of_level(level: int) -> tuple[int | str, ...]:
    """The op codes, option names and compared fields that were introduced at a feature level."""
    levels: dict[int | str, int] = {code: op.shape.SPEC.level for code, op in OPS.items()}
    levels[GET] = Get.SPEC.level
    return tuple(part for part, since in (levels | OPTION_LEVELS | FIELD_LEVELS).items() if since == level)


def check(command: bytes) -> list[Packed]:
    """Validates a command and returns its ops. Raises: InvalidArgument, describing the first problem."""
    try:
        parts = _decode(command)
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise InvalidArgument(f"command is not msgpack: {error}") from None
    if not isinstance(parts, list) or not parts:
        raise InvalidArgument("command is not a list with an identity")
    if parts[0] is not None:
        check_identity(parts[0], len(parts) - 1)
    elif len(parts) == 1:
        raise InvalidArgument("command has neither identity nor ops")
    for op in parts[1:]:
        if (
            type(op) is list
            and len(op) == 3
            and op[0] == PUT
            and type(op[1]) is type(op[2]) is bytes
            and op[1]
        ):
            # Fast path: one command may hold hundreds of plain puts.
            continue
        if not isinstance(op, list) or not op or type(op[0]) is not int:
            raise InvalidArgument("an op is a list that begins with its code")
        if op[0] not in OPS:
            raise InvalidArgument(f"unknown op {op[0]}")
        checked(op, OPS[op[0]].shape)
        if op[0] == SEAL and (parts[0] is not None or len(parts) > 2):
            raise InvalidArgument("a seal must be the only op of a command without an identity")
    ops: list[Packed] = parts[1:]
    return ops
