"""Namespaces: views of a client that put a prefix before every key and name, and take it off the results.

A namespace is an instance of its client's class that has no driver. The methods in `FORWARDED` call the
client with the prefix added to their arguments. Any other method runs on the namespace itself, so it either
consists of forwarded methods, or fails when it reaches for the driver. No method can bypass the prefix
unnoticed.
"""

import copy
import inspect
from collections.abc import Callable
from dataclasses import replace
from functools import cache, wraps
from typing import TYPE_CHECKING, Any, NoReturn, cast

from kvstore.base.signatures import signature_of
from kvstore.client import arguments, op
from kvstore.client.compares import Compare
from kvstore.client.op import Operation, Pending
from kvstore.client.transport import codec
from kvstore.errors import InvalidArgument
from kvstore.reserved import RESERVED, prefix_end

if TYPE_CHECKING:
    from kvstore.client.base.client import BaseClient


FORWARDED = frozenset(
    {
        *("put", "get", "delete", "incr", "touch", "wait_for", "explain", "get_all", "commit"),
        *("scan", "count", "delete_range", "watch", "txn", "transact"),
        *("grant", "lease_info", "leases", "keep_alive", "revoke"),
        *("lock", "semaphore", "elect", "leader", "observe", "close"),
    }
)
"""The methods that a namespace forwards to its client. `Namespace.move` recognizes their keys by the
parameters' names."""

_SHOWING = tuple(prefix for prefix, reservation in RESERVED.items() if reservation.grant == "lock")
"""The reserved prefixes, such as `_locks/`, under which a lock or an election appears as a key with its
name."""


class Namespace:
    """Translates between the keys that a caller uses and the keys that are stored."""

    def __init__(self, prefix: bytes) -> None:
        if not prefix:
            raise InvalidArgument('a namespace needs a prefix, like "shop/"')
        if any(each.startswith(prefix) or prefix.startswith(each) for each in RESERVED):
            raise InvalidArgument(f"namespace {prefix!r} overlaps the keys that are reserved for the store")
        if prefix.rfind(b"{") > prefix.rfind(b"}"):
            raise InvalidArgument(
                f"namespace {prefix!r} has an open {{, which would spoil its keys' hash tags"
            )
        self.prefix = prefix

    def move(self, given: dict[str, Any], *, is_range: bool) -> None:
        """Put the prefix before the keys and names among a method's arguments."""
        for name, value in given.items():
            if value is None:
                continue
            if name == "key":
                given[name] = self.key(value)
            elif name == "keys" and not isinstance(value, str | bytes):
                given[name] = tuple(map(self.key, value))
            elif name == "prefix" and not is_range:
                given[name] = self._stored(arguments.octets(value, name))
            elif name == "name":
                given[name] = self._name(value)
            elif name == "compares":
                given[name] = [self._compare(each) for each in value]
            elif name in ("then", "otherwise"):
                given[name] = [self.operation(each) for each in value]
            elif name == "body":
                given[name] = self._inside(value)
        if is_range:
            self._move_range(given)

    def _move_range(self, given: dict[str, Any]) -> None:
        """The prefix keeps the range within the namespace, whatever its bounds are."""
        prefix = b"" if given.get("prefix") is None else arguments.octets(given["prefix"], "prefix")
        given["prefix"], head = self._stored(prefix), _head_of(prefix)
        for name in ("start", "end", "after"):
            bound = b"" if given.get(name) is None else arguments.octets(given[name], name)
            if bound and bound.startswith(head):  # Any other lies before or behind all keys of the range.
                given[name] = head + self.prefix + bound[len(head) :]

    def _inside(self, body: Callable[[Any], Any]) -> Callable[[Any], Any]:
        def run(transaction: Any) -> Any:
            return body(self.shown(transaction))

        vars(run)["__wrapped__"] = body  # Busy keys are remembered for each function.
        return run

    def key(self, key: str | bytes) -> bytes:
        return self._stored(codec.key_bytes(key))

    def _stored(self, key: bytes) -> bytes:
        """Add the prefix to a key. In a lock's key it goes before the lock's name: `_locks/jobs` becomes
        `_locks/shop/jobs`."""
        head = _head_of(key)
        return head + self.prefix + key[len(head) :]

    def _name(self, name: str | bytes) -> str | bytes:
        if not arguments.octets(name, "a name"):
            return name  # Leave an empty name as it is, so that the method still refuses it.
        if isinstance(name, str) and self.prefix.isascii():
            return self.prefix.decode() + name
        return self.prefix + arguments.octets(name, "a name")

    def _compare(self, compare: object) -> object:
        if not isinstance(compare, Compare):
            return compare  # Pass it on unchanged, so that `commit` reports the mistake.
        if compare.subject == "count":
            end = prefix_end(self.prefix) if compare.end is None else self.prefix + compare.end
            return compare._replace(key=self.prefix + compare.key, end=end)
        return compare._replace(key=self.key(compare.key))

    def operation[T](self, operation: Operation[T]) -> Operation[T]:
        """Return a copy of the operation for the stored key, with a `Pending` of its own."""
        op.check(operation)
        if isinstance(operation, op.QueueOperation):
            if not operation.is_relative:
                return cast("Operation[T]", operation)
            queue = self.prefix + operation.fields["queue"].encode()
            return cast("Operation[T]", op.QueueOperation(operation.name, queue, operation.fields))
        moved = copy.copy(operation)
        moved.key = self.key(operation.key)
        moved.fields = {**operation.fields, "key": moved.key}
        moved.bytes_count += len(self.prefix)
        moved.pending = _Pending(self)
        return moved

    def shown(self, result: Any) -> Any:
        """Take the prefix off the keys in a result. An object with further calls, like a scan or a
        transaction, is given this namespace."""
        if type(result) in (list, tuple):
            return type(result)(map(self.shown, result))
        if hasattr(result, "_namespace"):
            result._namespace = self
        elif hasattr(result, "__dataclass_fields__"):
            changed: dict[str, Any] = {}
            for name in result.__dataclass_fields__:
                value = getattr(result, name)
                if name == "key":
                    changed[name] = self.own(value)
                elif name == "keys":  # a lease may also have keys outside of the namespace
                    changed[name] = tuple(filter(None, map(self.own, value)))
                elif name in ("prev", "items", "results"):
                    changed[name] = self.shown(value)
            return replace(result, **changed)
        return result

    def own(self, stored: bytes) -> bytes | None:
        head = _head_of(stored)
        return head + stored[len(head + self.prefix) :] if stored.startswith(self.prefix, len(head)) else None


def _head_of(key: bytes) -> bytes:
    return next((each for each in _SHOWING if key.startswith(each)), b"")


class _Pending[T](Pending[T]):
    __slots__ = ("_shown",)

    def __init__(self, namespace: Namespace) -> None:
        super().__init__()
        self._shown = namespace.shown

    def resolve(self, value: T) -> None:
        super().resolve(self._shown(value))


def view_of[C: BaseClient[Any, Any, Any]](client: C, prefix: str | bytes) -> C:
    outer = b"" if client._kvstore_namespace is None else client._kvstore_namespace.prefix
    root = client._root
    kind: type = type(root)
    view: C = object.__new__(_view_type(kind))
    vars(view).update(
        vars(root), _root=root, _kvstore_namespace=Namespace(outer + arguments.octets(prefix, "prefix"))
    )
    return view


@cache
def _view_type(kind: type) -> type:
    members: dict[str, Any] = {name: _forwarding(name, getattr(kind, name)) for name in FORWARDED}
    members["_root"] = None
    members["_driver"] = members["_call"] = property(_refuse)
    members["is_closed"] = property(lambda view: view._root.is_closed)
    return type(f"{kind.__name__}Namespace", (kind,), members)


def _refuse(view: object) -> NoReturn:
    raise TypeError("this concerns the whole cluster, so it takes the client itself and not a namespace")


def _forwarding(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    signature = signature_of(method)
    is_range = "start" in signature.parameters

    def shown(view: Any, result: Any) -> Any:
        # `transact` returns whatever the caller's function did, which must not be changed.
        return result if name == "transact" else view._kvstore_namespace.shown(result)

    def call(view: Any, *args: Any, **keywords: Any) -> Any:
        bound = signature.bind(view._root, *args, **keywords)
        view._kvstore_namespace.move(bound.arguments, is_range=is_range)
        return getattr(view._root, name)(*bound.args[1:], **bound.kwargs)

    def blocking(view: Any, /, *args: Any, **keywords: Any) -> Any:
        return shown(view, call(view, *args, **keywords))

    async def awaiting(view: Any, /, *args: Any, **keywords: Any) -> Any:
        return shown(view, await call(view, *args, **keywords))

    # The result of `grant` is also a context manager, which an `async def` around it would hide.
    return wraps(method)(awaiting if inspect.iscoroutinefunction(method) and name != "grant" else blocking)
