"""The gateway's admin port: liveness, readiness, metrics and the OpenAPI document."""

from collections.abc import Callable
from typing import Any, NamedTuple

from kvstore.base.encoding.api import flag_of, parse_query, problem, split_target
from kvstore.base.http.messages import JSON, Request, Response
from kvstore.base.runtime.metrics import CONTENT_TYPE
from kvstore.errors import KvError, MethodNotAllowed, NotFound


class Readiness(NamedTuple):
    """`checks` maps the name of each readiness check to its problem, or to "" if the check passes. `warnings`
    do not make the gateway unready."""

    checks: dict[str, str]
    warnings: list[str]


class Admin:
    def __init__(
        self, readiness: Callable[[], Readiness], metrics: Callable[[], bytes], document: Callable[[], bytes]
    ) -> None:
        self._readiness = readiness
        self._metrics = metrics
        self._document = document

    def handle(self, request: Request) -> None:
        try:
            request.respond(self._answer(request))
        except KvError as error:
            request.respond(Response(*problem(error)))

    def _answer(self, request: Request) -> Response:
        path, query = split_target(request.target)
        if path not in ("/livez", "/readyz", "/metrics", "/openapi.json"):
            detail = "the admin port serves /livez, /readyz, /metrics and /openapi.json"
            raise NotFound(detail, reason="admin-port")
        if request.method not in ("GET", "HEAD"):
            raise MethodNotAllowed(f"{path} is read-only", allow="GET, HEAD")
        if path == "/livez":
            return Response(200, b"Content-Type: text/plain\r\n", b"ok\n")
        if path == "/metrics":
            return Response(200, CONTENT_TYPE, self._metrics())
        if path == "/openapi.json":
            return Response(200, JSON, self._document())
        return self._ready(flag_of(parse_query(query, {"verbose"}), "verbose"))

    def _ready(self, is_verbose: bool) -> Response:
        readiness = self._readiness()
        wrong = {name: problem for name, problem in readiness.checks.items() if problem}
        status = 503 if wrong else 200
        if not is_verbose:
            text = "".join(f"{name}: {problem}\n" for name, problem in wrong.items()) or "ok\n"
            return Response(status, b"Content-Type: text/plain\r\n", text.encode())
        content: dict[str, Any] = {
            "ready": not wrong,
            "checks": {name: problem or "ok" for name, problem in readiness.checks.items()},
            "warnings": readiness.warnings,
        }
        return Response.json(status, content)
