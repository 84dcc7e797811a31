"""Calls the service of an `ApiNode` directly, without any port."""

import inspect
from collections.abc import Callable
from typing import Any

from kvstore.base.runtime.promises import Promise, spawn
from tests.support.api_node import ApiNode
from tests.support.users import as_user


class PlainContext:
    """A `service.context.Context` for a user of `tests.support.users`, or for a caller without
    credentials."""

    def __init__(self, node: ApiNode, user: str | None = None) -> None:
        self.credentials = (as_user(user)["authorization"] if user else None, "", "10.9.9.9")
        self.caller = node.access.authenticate_locally(self.credentials)
        self.started_s = node.runtime.now()
        self.deadline = self.started_s + 5
        self.shard = self.timeout_s = self.identity = self.epoch = None
        self.wants_redirect = self.has_left = False


def outcome(node: ApiNode, call: Callable[[], Any]) -> Any:
    """The result of an operation, or its error. `call` returns a coroutine, a promise or the result."""

    async def run() -> Any:
        found = call()
        return await found if inspect.isawaitable(found) else found

    promise = spawn(run())
    node.runtime.turn()
    if not promise.is_done:
        node.runtime.run(6)
    return promise.error or promise.result()


def promised(operation: Callable[..., Any], *arguments: Any) -> Promise[Any]:
    """Calls an operation that takes a callback as its last argument."""
    promise: Promise[Any] = Promise()
    operation(*arguments, lambda result, error: promise.fail(error) if error else promise.resolve(result))
    return promise


def operations_of(subject: Any) -> set[str]:
    """The public methods that take a context."""
    return {
        name
        for name, method in inspect.getmembers(subject, inspect.ismethod)
        if name[0] != "_" and "context" in inspect.signature(method).parameters
    }
