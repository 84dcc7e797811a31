"""How a handler declares its route. The dispatcher and the OpenAPI document both work from these
declarations."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta

from kvstore.rules.access.grants import ADMIN

type Handler = Callable[..., Any]
"""Takes the `Exchange` and the arguments in the path, still percent-encoded. It may be a coroutine function.
It answers through the exchange, or raises a `KvError`."""


# `Route.grant` is either a kind of grant, like "read" or "admin", or one of these special values.
PUBLIC: Final = "public"
"""The route needs no credentials."""
ANY_USER: Final = "any user"
PER_OPERATION: Final = "per operation"
"""Each operation in the body needs its own grants."""
JOIN: Final = "join"
"""The route needs `admin`, or the join token of the node that calls it."""

IDENTITY: Final = ("Idempotency-Key", "KV-Session", "KV-Sequence", "KV-Acked-Below", "KV-Since", "KV-Epoch")
"""The headers of a write that can be retried safely."""

VALUE: Final = {"application/octet-stream": Annotated[str, Meta(extra_json_schema={"format": "binary"})]}
"""The body type of a stored value. A value may have any media type, but declaring `*/*` would make generated
clients send it as JSON."""


class Parameter(NamedTuple):
    """A query parameter. `kind` is an OpenAPI type, `bytes` or `duration`."""

    name: str
    kind: str
    text: str
    choices: tuple[str, ...] = ()
    is_repeatable: bool = False


class Route(NamedTuple):
    """One method and path of the API, with its handler and its description for OpenAPI.

    A request or response body is given as its type if it is JSON or MessagePack, and otherwise as a dict from
    media types to types."""

    method: str
    path: str
    handler: Handler
    name: str
    """Names the route in metrics, and is its `operationId`."""
    summary: str
    grant: str = ADMIN
    """What a caller needs when authentication is on. The service enforces it."""
    parameters: tuple[Parameter, ...] = ()
    headers: tuple[str, ...] = ()
    """The request headers that have a meaning here, beside KV-Timeout and KV-Request-Id."""
    body: Any = None
    is_body_optional: bool = False
    body_limit: str = ""
    """The setting in `config.Limits` that bounds the body. Without one, the body may have 64 KiB."""
    answers: Mapping[int, tuple[str, Any]] = {200: ("Done.", None)}
    """For each status that is not an error: its meaning, and the body."""
    errors: tuple[int, ...] = (503, 504)
    """The statuses of errors, beside 400, 401 and 403."""
    is_nestable: bool = False
    """Whether the route may be called inside `/v1/requests`. That check looks only at the path up to its
    first `{argument}`. So no route with the same prefix may stream its answer."""
    only_reads: Callable[[Any], bool] | None = None
    """For a POST: whether an exchange changes nothing, so that a page of another origin may send it."""
    audit: str = ""
    """For an administrative or bulk-destructive route, the name of the action in its line of the audit log.
    The line's `subject` is the argument in the path. The handler may add facts to `Exchange.act`."""


class Routes(list[Route]):
    """The routes of one module."""

    def add[H: Handler](self, method: str, path: str, **details: Any) -> Callable[[H], H]:
        """Declare the decorated handler. `details` are fields of `Route`. By default the name is the
        handler's, and the summary is its docstring."""

        def declare(handler: H) -> H:
            defaults: Any = {"name": handler.__name__, "summary": " ".join((handler.__doc__ or "").split())}
            self.append(Route(method, path, handler, **defaults | details))
            return handler

        return declare


def bound(routes: Iterable[Route], first: Any) -> dict[str, Route]:
    """The routes by name, with `first` as the first argument of each handler."""
    return {route.name: route._replace(handler=partial(route.handler, first)) for route in routes}
