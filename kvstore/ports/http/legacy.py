"""Routes that are not declared at their handlers yet."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from kvstore.access.grants import ADMIN
from kvstore.ports.http import routes as new
from kvstore.ports.http.context import Context
from kvstore.ports.http.routes import Parameter
from kvstore.service.kv import CONSISTENCIES

Handler = Callable[..., None]
"""Called with context, request, the raw path arguments, and the decoded query."""


class Operation(NamedTuple):
    method: str
    path: str
    name: str
    """Names the operation in metrics and as OpenAPI's operationId."""
    handler: Handler | None
    text: str
    parameters: tuple[Parameter, ...] = ()
    headers: tuple[str, ...] = ()
    """Request headers with a meaning here, beside KV-Timeout and KV-Request-Id."""
    body: str | None = None
    """Name of the body's schema in `openapi.SCHEMAS`, or `value` for raw bytes."""
    answers: tuple[tuple[int, str, str | None], ...] = ((200, "Done.", None),)
    """Status, meaning, name of the schema."""
    errors: tuple[int, ...] = (400, 503, 504)
    grant: str = ADMIN
    """What a caller needs where requests need a name: a grant, or one of the words above. `read`, `write`,
    `lock` and `cache` are judged by the handler, which knows the keys and names."""
    repeatable: tuple[str, ...] = ()
    """Parameters that may be given more than once."""


_TTL = Parameter("ttl", "duration", "Time to live, like 30s: the key is deleted when it has passed.")
_LEASE = Parameter("lease", "string", "Tie the key to this lease: it is deleted when that ends.")
_WAIT = Parameter("wait", "duration", "Hold the answer while the key is as If-None-Match says, like 30s.")
_PREV = Parameter("prev", "boolean", "Give back what was replaced.")
_REDIRECT = Parameter("redirect", "boolean", "Answer 307 to the leader instead of proxying.")
_READ = (
    Parameter("consistency", "string", "linearizable (default), lease or stale.", choices=CONSISTENCIES),
    Parameter("max_staleness", "duration", "Greatest age of a stale read, like 2s."),
)
_RANGE = (
    Parameter("prefix", "bytes", "Keys that begin with these bytes."),
    Parameter("start", "bytes", "First key."),
    Parameter("end", "bytes", "First key that is not included."),
)
_CUT = Parameter("revision", "integer", "The shard's, as POST /v1/backup told it.")
_VERBOSE = Parameter("verbose", "boolean", "Name every check.")
_HEALTHY = ((200, "Yes.", "Health"),)
_GOING = ((200, "It holds nothing.", "Moves"), (202, "Under way.", "Moves"))
_IDENTITY = ("Idempotency-Key", "KV-Session", "KV-Sequence", "KV-Acked-Below", "KV-Since", "KV-Epoch")
_WRITE_ERRORS = (400, 409, 412, 413, 421, 422, 429, 501, 503, 504, 507)
_READ_ERRORS = (400, 421, 501, 503, 504)
_CLAIM_ERRORS = (400, 404, 409, 413, 421, 422, 429, 503, 504, 507)
_CHECK_ERRORS = (400, 415, 501, 503, 504)
_HOLDER_ERRORS = (400, 404, 421, 429, 503, 504)

OPERATIONS: tuple[Operation, ...] = ()


def _body(name: str | None) -> Any:
    if name in (None, "value"):
        return name and new.VALUE
    if name in ("text", "html"):
        return {"text/plain" if name == "text" else "text/html": str}
    return Annotated[Any, Meta(extra_json_schema={"$ref": f"#/components/schemas/{name}"})]


def routes(port: Any) -> list[new.Route]:
    context = port.context = Context(port.service.backend, port.metrics)

    def route(old: Operation) -> new.Route:
        def handler(exchange: Any, *arguments: str) -> None:
            request = exchange.request
            for name in ("caller", "id", "route", "shard", "started_s"):
                setattr(request, name, getattr(exchange, name))
            assert old.handler is not None
            try:
                if exchange.caller.is_observed and old.grant in ("admin", "limit", "experiment", "metrics"):
                    exchange.caller.use(old.grant) if exchange.caller.name else None
                old.handler(context, request, *arguments, exchange.query)
            finally:
                exchange.shard = request.shard

        limit = ""
        if old.name == "cached_put":
            limit = "value_bytes_max"
        elif old.path.startswith(
            ("/v1/restore", "/v1/leases/keepalive", "/v1/limits/", "/v1/experiments/", "/v1/caches/")
        ):
            limit = "batch_bytes_max"
        answers = {status: (text, _body(name)) for status, text, name in old.answers}
        return new.Route(
            old.method,
            old.path,
            handler,
            old.name,
            old.text,
            old.grant,
            old.parameters,
            old.headers,
            _body(old.body),
            False,
            limit,
            answers,
            old.errors,
            old.path.startswith("/v1/caches/"),
        )

    return [route(each) for each in OPERATIONS]
