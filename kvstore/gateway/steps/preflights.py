"""CORS preflights: a browser asks, without credentials, whether it may send a request (Fetch 4.8)."""

import re
from typing import Final

from kvstore.base.http.messages import Response
from kvstore.errors import InvalidArgument
from kvstore.gateway.call import GatewayCall

_METHOD: Final = re.compile(r"[A-Za-z-]{1,32}")


def asked_method(call: GatewayCall) -> str | None:
    """The method that a preflight asks about; None for any other request. Raises: InvalidArgument.

    A request with a body is not a preflight: a backend that ignores the method would act on that body."""
    request = call.request
    if call.method != "OPTIONS" or request.body or request.upload is not None:
        return None
    method = request.headers.get("Access-Control-Request-Method")
    if method is None:
        return None
    if not _METHOD.fullmatch(method):
        raise InvalidArgument("Access-Control-Request-Method must be one method, like POST")
    return method.upper()


def is_preflight(call: GatewayCall) -> bool:
    return call.method == "OPTIONS" and asked_method(call) is not None


def answer_options(call: GatewayCall) -> None:
    """Answer OPTIONS for a page, without fetching its sections."""
    if call.method == "OPTIONS":
        head = f"Allow: GET, HEAD, OPTIONS\r\nX-Request-Id: {call.id}\r\n{call.answer_fields}"
        call.respond(Response(204, head.encode()))
