"""Writes that a batch or a transaction asks for, as ops of the store."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvstore.access.caller import Caller
from kvstore.errors import InvalidArgument
from kvstore.ports.http.context import Context
from kvstore.ports.http.kv import ttl_ms_of
from kvstore.ports.http.leases import lease_id_of
from kvstore.store import commands
from kvstore.store.txn.ops import GET
from kvstore.wire import api, bodies


def _put(context: Context, op: Any, key: bytes, where: str) -> commands.Op:
    value = op.value
    if type(value) is not bytes or op.value_b64 is not None:
        value = bodies.bytes_of(value, op.value_b64, "value", where)
    limits = context.limits
    if len(value) > limits.value_bytes_max:
        raise api.too_large(f"{where}.value", "value_bytes_max", limits.value_bytes_max, len(value))
    if op.content_type is not None:
        api.check_content_type(op.content_type, limits.content_type_bytes_max, f"{where}.content_type")
    if op.if_revision is not None:
        bodies.check_revision(op.if_revision, f"{where}.if_revision")
        if op.if_absent:
            raise InvalidArgument(f"{where} gives both 'if_revision' and 'if_absent'; expected one of them")
    return commands.put(
        key,
        value,
        content_type=op.content_type,
        if_revision=op.if_revision,
        if_absent=op.if_absent,
        prev=op.prev,
        ttl_ms=None if op.ttl is None else ttl_ms_of(context, str(op.ttl), f"{where}.ttl"),
        lease=None if op.lease is None else lease_id_of(op.lease, f"{where}.lease"),
    )


def _delete(_context: Context, op: Any, key: bytes, where: str) -> commands.Op:
    if op.if_revision is not None:
        bodies.check_revision(op.if_revision, f"{where}.if_revision")
    return commands.delete(key, if_revision=op.if_revision, prev=op.prev)


def _incr(_context: Context, op: Any, key: bytes, where: str) -> commands.Op:
    bodies.check_incr(op.by, op.min, op.max, where)
    return commands.incr(key, op.by, op.min, op.max)


def judge(caller: Caller, key: bytes, code: int, op: Any) -> None:
    """Raises: Denied, if the caller may not carry out this operation."""
    if code == GET:
        caller.read(key)
    else:
        tells = code == commands.INCR or any(getattr(op, name, None) for name in _TELLING)
        caller.write(key, reads=tells or getattr(op, "if_revision", None) is not None)


_TELLING: Final = ("prev", "if_absent")
"""With these an answer says, or depends on, what was there before; as with `if_revision`."""

WRITES: Final[dict[type, tuple[int, Callable[[Context, Any, bytes, str], commands.Op]]]] = {
    bodies.JsonPut: (commands.PUT, _put),
    bodies.PackedPut: (commands.PUT, _put),
    bodies.JsonDelete: (commands.DELETE, _delete),
    bodies.PackedDelete: (commands.DELETE, _delete),
    bodies.JsonIncr: (commands.INCR, _incr),
    bodies.PackedIncr: (commands.INCR, _incr),
}
"""By type of the body's operation: the op's code, and what makes it. `where` names the operation in errors,
as `$.ops[3]`."""
