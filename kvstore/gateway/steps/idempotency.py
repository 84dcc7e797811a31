"""Executes a request with an Idempotency-Key at most once. A retry gets the saved response."""

import re
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Final

from kvstore.base.http.messages import BodyStream, RelayedResponse, Request, Response, Sink
from kvstore.base.runtime.promises import Promise
from kvstore.errors import IdempotencyMismatch, InvalidArgument, KvError, TooLarge, is_unwritable
from kvstore.gateway.call import GatewayCall
from kvstore.gateway.idempotent_answers import IdempotencyRecord, RecordKeys, SavedAnswers
from kvstore.gateway.problems import InProgress, LimitReached, NotReplayable, StoreUnavailable
from kvstore.gateway.steps.routes import host_name_of, requested_host
from kvstore.gateway.store import Store

ANSWER_BYTES_MAX: Final = 256 * 1024
RUNNING_S: Final = 300
"""If a request that claimed a key has saved no response after this long, its gateway is assumed to have
crashed."""
_METHODS: Final = frozenset({"POST", "PUT", "PATCH", "DELETE"})
_KEY: Final = re.compile(r"[\x21-\x7e]{1,255}")
_NOT_DONE: Final = frozenset({429, 503})
"""Statuses that mean that the backend did not execute the request."""


class Idempotency:
    def __init__(self, store: Store, wall_s: Callable[[], float], getrandbits: Callable[[int], int]) -> None:
        self._store = store
        self._answers = SavedAnswers(store.kv, wall_s)
        self._wall_s = wall_s
        self._getrandbits = getrandbits

    def __call__(self, call: GatewayCall, *, is_per_host: bool = False) -> Promise[None] | None:
        """With `is_per_host`, each host that the route serves has its own keys.

        Raises, or the promise fails with: InvalidArgument, TooLarge, IdempotencyMismatch, InProgress,
        NotReplayable, LimitReached, StoreUnavailable."""
        given = _idempotency_keys(call)
        if not given:
            return None
        if len(given) > 1 or not _KEY.fullmatch(given[0]):
            raise InvalidArgument("Idempotency-Key must be given once, as 1 to 255 characters without blanks")
        upload = call.request.upload
        if upload is not None and (not upload.is_complete or upload.waiting_bytes):
            raise TooLarge("the body is too large for a request with Idempotency-Key")
        principal = call.principal
        assert principal is not None, "only routes with authentication save responses"
        kind = f"{principal.kind} {principal.issuer!r}" if principal.issuer else principal.kind
        scope = f"{call.route} {host_name_of(requested_host(call.request))}" if is_per_host else call.route
        keys = self._answers.keys_of(f"{kind}:{principal.subject}", scope, given[0])
        own = IdempotencyRecord(
            _fingerprint(call), self._getrandbits(128).to_bytes(16, "big"), self._wall_s()
        )
        proceed: Promise[None] = Promise()
        # Finish the request even if the caller disconnects, so that a retry finds the response.
        left: Promise[None] = Promise()
        call.caller_left = left
        call.request.on_gone = call.request.on_end_of_input = lambda: left.resolve(None)
        if call.is_half_closed:
            call.is_half_closed = False
            left.resolve(None)
        self._store.run(self._answers.claim(keys, own)).on_done(
            lambda claimed: self._claimed(call, keys, own, claimed, proceed)
        )
        return proceed

    def _claimed(
        self,
        call: GatewayCall,
        keys: RecordKeys,
        own: IdempotencyRecord,
        claimed: Promise[IdempotencyRecord | None],
        proceed: Promise[None],
    ) -> None:
        try:
            if isinstance(claimed.error, KvError) and not isinstance(claimed.error, LimitReached):
                if not is_unwritable(claimed.error):
                    self._store.run(self._answers.release(keys, own))
                raise StoreUnavailable("the Idempotency-Key cannot be looked up at the moment", retry_after=1)
            record = claimed.result()
            if record is None:
                recorder = _Recorder(call.request.sink)
                call.request.sink = recorder
                call.at_end(lambda: self._end(call, keys, own, recorder))
            else:
                self._answer(call, own, record)
        except Exception as error:  # noqa: BLE001 - passed on in the promise
            proceed.fail(error)
        else:
            proceed.resolve(None)

    def _answer(self, call: GatewayCall, own: IdempotencyRecord, record: IdempotencyRecord) -> None:
        if record.request != own.request:
            raise IdempotencyMismatch("this Idempotency-Key was used for another request")
        if record.state == "answered":
            head = record.head + _own_fields(call) + b"Idempotency-Replayed: true\r\n"
            call.respond(RelayedResponse(record.status, head, record.body, True))
        elif record.state == "running" and own.since_s - record.since_s < RUNNING_S:
            raise InProgress("the first request with this Idempotency-Key is still running")
        else:
            raise NotReplayable("the request was already forwarded, but its response was not saved")

    def _end(self, call: GatewayCall, keys: RecordKeys, own: IdempotencyRecord, recorder: _Recorder) -> None:
        call.request.sink = recorder.sink
        answer = recorder.response
        if not call.is_sent or (answer is not None and answer.is_relayed and answer.status in _NOT_DONE):
            self._store.run(self._answers.release(keys, own))
            return
        record = IdempotencyRecord(own.request, own.claim, own.since_s, "lost")
        if isinstance(answer, RelayedResponse) and recorder.is_complete:
            body = b"".join(recorder.pieces)
            head = answer.head.replace(_own_fields(call), b"")
            if not answer.is_sized:
                head += b"Content-Length: %d\r\n" % len(body)
            record = IdempotencyRecord(
                own.request, own.claim, own.since_s, "answered", answer.status, head, body
            )
        self._store.run(self._answers.save(keys, own, record))


def without_store(call: GatewayCall) -> None:
    """Replaces this step if no store is configured: rejects requests that have an Idempotency-Key."""
    if _idempotency_keys(call):
        raise StoreUnavailable("answers cannot be kept: the gateway has no store")


def _idempotency_keys(call: GatewayCall) -> Sequence[str]:
    """The request's Idempotency-Key values. They are ignored for methods that change nothing."""
    return call.request.headers.getall("Idempotency-Key", ()) if call.method in _METHODS else ()


def _fingerprint(call: GatewayCall) -> bytes:
    asked = f"{call.method} {call.path}{call.query}\0".encode("utf-8", "surrogateescape")
    return sha256(asked + call.body).digest()


def _own_fields(call: GatewayCall) -> bytes:
    """The response headers that the gateway adds for this request. They are not saved for replays."""
    return f"X-Request-Id: {call.id}\r\n{call.answer_fields}".encode()


class _Recorder:
    """Forwards a response to `sink` and keeps a copy, unless the body exceeds `ANSWER_BYTES_MAX`."""

    def __init__(self, sink: Sink) -> None:
        self.sink = sink
        self.response: Response | None = None
        self.pieces: list[bytes] = []
        self.is_complete = False
        self._size = 0

    def answer(self, request: Request, response: Response) -> None:
        self._begin(response)
        self.end_of_answer()
        self.sink.answer(request, response)

    def open_stream(self, request: Request, response: Response) -> BodyStream:
        self._begin(response)
        return _RecordedStream(self, self.sink.open_stream(request, response))

    def inform(self, request: Request, interim: bytes) -> None:
        self.sink.inform(request, interim)

    def _begin(self, response: Response) -> None:
        self.response = response
        self.take(response.body)

    def take(self, piece: bytes) -> None:
        self._size += len(piece)
        if self._size <= ANSWER_BYTES_MAX:
            self.pieces.append(piece)
        else:
            self.pieces.clear()

    def end_of_answer(self) -> None:
        self.is_complete = self._size <= ANSWER_BYTES_MAX


class _RecordedStream:
    def __init__(self, recorder: _Recorder, stream: BodyStream) -> None:
        self._recorder = recorder
        self._stream = stream
        self.on_drain = stream.on_drain
        self.cut = stream.cut

    @property
    def is_open(self) -> bool:
        return self._stream.is_open

    def write(self, piece: bytes) -> bool:
        self._recorder.take(piece)
        return self._stream.write(piece)

    def end(self) -> None:
        self._recorder.end_of_answer()
        self._stream.end()
