"""Takes a token from where a browser can put it, because a script cannot add headers to a WebSocket's
handshake. These steps move the token to Authorization, so later steps verify and remove it like any other."""

import re
from typing import Final
from urllib.parse import unquote

from multidict import CIMultiDict, CIMultiDictProxy

from kvstore.base.http.messages import BodyStream, RelayedResponse, Request, Response, Sink
from kvstore.errors import Unauthenticated
from kvstore.gateway.call import GatewayCall

_PROTOCOLS: Final = "Sec-WebSocket-Protocol"
_MARK: Final = "bearer"
_PARAMETER: Final = "access_token="
_TOKEN: Final = re.compile(r"[!-~]+")


def from_protocol(call: GatewayCall) -> None:
    """Take the subprotocol that follows `bearer`: `new WebSocket(url, ["bearer", token, "chat"])`.

    Raises: Unauthenticated."""
    request = call.request
    offered = [each.strip() for each in ",".join(request.headers.getall(_PROTOCOLS, ())).split(",")]
    if _MARK not in offered:
        return
    at = offered.index(_MARK)
    headers = CIMultiDict(request.headers)
    del headers[_PROTOCOLS]
    if others := offered[:at] + offered[at + 2 :]:
        headers[_PROTOCOLS] = ", ".join(others)
    _authorize(request, headers, offered[at + 1 : at + 2], f"the subprotocol {_MARK}")
    request.sink = _ProtocolSink(request.sink)


def from_query(call: GatewayCall) -> None:
    """Take the query parameter `access_token` (RFC 6750 2.3). Raises: Unauthenticated."""
    if _PARAMETER not in call.query:
        return
    pairs = call.query[1:].split("&")
    if tokens := [unquote(each.removeprefix(_PARAMETER)) for each in pairs if each.startswith(_PARAMETER)]:
        rest = "&".join(each for each in pairs if not each.startswith(_PARAMETER))
        call.query = rest and f"?{rest}"
        _authorize(call.request, CIMultiDict(call.request.headers), tokens, _PARAMETER)


def _authorize(request: Request, headers: CIMultiDict[str], tokens: list[str], place: str) -> None:
    if len(tokens) != 1 or not _TOKEN.fullmatch(tokens[0]):
        raise Unauthenticated(f"expected one token after {place}", error="invalid_token")
    headers["Authorization"] = f"Bearer {tokens[0]}"
    request.headers = CIMultiDictProxy(headers)


class _ProtocolSink:
    """Selects the subprotocol `bearer` if the backend has selected none. Browsers fail a handshake in which
    none of their offers is selected."""

    def __init__(self, sink: Sink) -> None:
        self._sink = sink

    def answer(self, request: Request, response: Response) -> None:
        self._sink.answer(request, response)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        if response.status == 101 and _PROTOCOLS not in response.headers:
            response = RelayedResponse(101, response.head + f"{_PROTOCOLS}: {_MARK}\r\n".encode(), b"", True)
        return self._sink.open_stream(request, response)

    def inform(self, request: Request, interim: bytes) -> None:
        self._sink.inform(request, interim)
