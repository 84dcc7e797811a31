"""Requests that the gateway itself makes, to fetch JWT keys and the sections of a composed page. They go
through the same proxy code as callers' requests."""

from collections.abc import Callable, Sequence
from string import punctuation
from typing import Final
from urllib.parse import quote

from kvstore.base.http.messages import NO_HEADERS, BodyStream, Request, Response
from kvstore.base.runtime.promises import Promise
from kvstore.gateway.backends.failures import BackendFailure
from kvstore.gateway.call import GatewayCall, Step, run_steps

ANSWER_BYTES_MAX: Final = 1_048_576


class _Collector:
    """Collects a response in memory, in place of a caller's connection."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.response: Response | None = None
        self._bytes = 0
        self.is_open = True
        self.is_cut = False

    def answer(self, request: Request, response: Response) -> None:
        self.response = response
        self.write(response.body)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        self.answer(request, response)
        return self

    def inform(self, request: Request, interim: bytes) -> None: ...

    def write(self, piece: bytes) -> bool:
        """Stops collecting past `ANSWER_BYTES_MAX`. `fetch` then fails."""
        if self._bytes <= ANSWER_BYTES_MAX:
            self._bytes += len(piece)
            self.pieces.append(piece)
        return True

    def on_drain(self, callback: Callable[[], None]) -> None:
        callback()

    def end(self) -> None: ...

    def cut(self) -> None:
        self.is_cut = True


def fetch(
    steps: Sequence[Step],
    path: str,
    fields: str,
    request_id: str,
    now_s: float,
    page: GatewayCall | None = None,
) -> tuple[GatewayCall, Promise[bytes]]:
    """GET `path` with the header lines `fields`. The promise gives the body of a successful response (JSON
    `null` for 204 and 205), or fails with a `KvError`. To cancel, use `leave` or `time_out` of the call.
    The request counts for the caller of `page`."""
    if not path.isascii():
        path = quote(path, safe=punctuation, errors="surrogateescape")
    collector = _Collector()
    call = GatewayCall(Request("GET", path, NO_HEADERS, b"", "", collector), request_id, now_s)
    call.path, question, query = path.partition("?")
    call.query = question + query
    call.fields = fields
    if page is not None:
        call.principal, call.address = page.principal, page.address
        if page.is_half_closed:  # The caller may still read, so this only keeps the call out of a queue.
            call.caller_left = Promise()
            call.caller_left.resolve(None)
    answer: Promise[bytes] = Promise()

    def on_end(call: GatewayCall, error: BaseException | None) -> None:
        call.end()
        try:
            if error is not None:
                raise error
            collector.is_cut |= bool(call.code)  # The proxy ends a failed call before it cuts the stream.
            answer.resolve(_body_of(collector))
        except Exception as problem:  # noqa: BLE001 - passed on in the promise
            answer.fail(problem)

    run_steps(iter(steps), call, on_end)
    return call, answer


def _body_of(collector: _Collector) -> bytes:
    response, body = collector.response, b"".join(collector.pieces)
    if response is None or collector.is_cut:
        raise BackendFailure("its answer was cut short", is_sent=True)
    if response.status in (204, 205):
        return b"null"
    if not 200 <= response.status <= 203:
        raise BackendFailure(f"it answered {response.status}", is_sent=True)
    if len(body) > ANSWER_BYTES_MAX:
        raise BackendFailure(f"its answer has more than {ANSWER_BYTES_MAX} bytes", is_sent=True)
    return body
