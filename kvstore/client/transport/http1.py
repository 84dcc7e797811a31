"""HTTP/1.1 for `Client` and `AsyncClient`: encodes requests, and parses responses incrementally.

A general HTTP library would cost several times as much CPU as the rest of a call.
"""

from kvstore.client.transport.exchange import Request

HEAD_BYTES_MAX = 1 << 17
CHUNK_HEAD_BYTES_MAX = 64
_WITHOUT_BODY = (204, 304)
_NOT_HTTP = "this is no HTTP/1.1"


def encode(request: Request, address: str, token: str | None = None) -> bytes:
    """Return the bytes of a request. Raises ValueError if a header contains a line break."""
    lines = [f"{request.method} {request.target} HTTP/1.1", f"Host: {address}"]
    if token is not None:
        lines.append(f"Authorization: Bearer {token}")
    lines += [f"{name}: {value}" for name, value in request.headers.items()]
    if request.body or request.method in ("PUT", "POST"):
        lines.append(f"Content-Length: {len(request.body)}")
    head = "\r\n".join(lines)
    if head.count("\n") != len(lines) - 1 or head.count("\r") != len(lines) - 1:
        raise ValueError("a header must be one line")
    return b"%b\r\n\r\n%b" % (head.encode("latin-1"), request.body)


class Response:
    """Parses one response as its bytes arrive."""

    __slots__ = ("_chunks", "_left", "_rest", "headers", "is_complete", "is_last", "status")

    def __init__(self) -> None:
        self.status = 0
        """0 until the status line and all headers have arrived."""
        self.headers: dict[str, str] = {}
        """Names in lower case."""
        self.is_complete = False
        self.is_last = False
        """True if the connection cannot be reused after this response."""
        self._rest = b""
        """The part of the status line and headers that has arrived so far."""
        self._left: int | None = None
        """The bytes of the body that are still to come. None if the body is chunked or ends with the
        connection."""
        self._chunks: ChunkDecoder | None = None

    @property
    def is_misdirected(self) -> bool:
        """Whether another cluster has answered. Then the idle connections to its address are suspect too."""
        return self.status == 421 and "kv-cluster" in self.headers

    def feed(self, data: bytes) -> bytes:
        """Parse more bytes, and return those that belong to the body. Raises ValueError for invalid HTTP."""
        while not self.status:
            head, end, data = (self._rest + data).partition(b"\r\n\r\n")
            if not end:
                if not head.startswith(b"HTTP/"[: len(head)]):
                    raise ValueError(_NOT_HTTP)
                if len(head) > HEAD_BYTES_MAX:
                    raise ValueError("the head of the answer has no end")
                self._rest = head
                return b""
            self._rest = b""
            self._begin(head)
        if self._chunks is not None:
            data = self._chunks.feed(data)
            self.is_complete = self._chunks.is_over
            self.is_last |= self.is_complete and not self._chunks.has_ended
        elif self._left is not None:
            self.is_last |= len(data) > self._left
            data = data[: self._left]
            self._left -= len(data)
            self.is_complete = not self._left
        return data

    def _begin(self, head: bytes) -> None:
        first, *lines = head.decode("latin-1").split("\r\n")
        version, _, status = first.partition(" ")
        if not version.startswith("HTTP/1.") or not status[:3].isdigit():
            raise ValueError(_NOT_HTTP)
        if status[0] == "1":  # an informational response, which precedes the real one
            return
        headers = self.headers
        for line in lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()
        self.status = int(status[:3])
        connection = headers.get("connection", "").lower()
        self.is_last = "close" in connection or (version == "HTTP/1.0" and "keep-alive" not in connection)
        if self.status in _WITHOUT_BODY:
            self._left = 0
        elif "chunked" in headers.get("transfer-encoding", "").lower():
            self._chunks = ChunkDecoder()
        elif "content-length" in headers:
            self._left = int(headers["content-length"])
        else:
            self.is_last = True

    def end(self) -> None:
        """Record that the connection was closed, which completes a body of unspecified length."""
        if self.status and self._left is None and self._chunks is None:
            self.is_complete = True


class ChunkDecoder:
    """Decodes a chunked body (RFC 9112, 7.1) as its bytes arrive."""

    def __init__(self) -> None:
        self._rest = b""
        self._left = 0
        """The bytes of the current chunk that are still to come."""
        self._is_inside = False
        """True until the line break after the current chunk's data has been consumed."""
        self.is_over = False

    @property
    def has_ended(self) -> bool:
        """Whether the body is complete, with no trailers or extra bytes after it."""
        return self.is_over and self._rest == b"\r\n"

    def feed(self, piece: bytes) -> bytes:
        """Return the data in `piece`. Raises ValueError for invalid framing."""
        self._rest += piece
        found = []
        while not self.is_over:
            data, self._rest = self._rest[: self._left], self._rest[self._left :]
            self._left -= len(data)
            found.append(data)
            if self._left:
                break
            if self._is_inside:
                if len(self._rest) < 2:
                    break
                self._rest, self._is_inside = self._rest[2:], False
            head, end, rest = self._rest.partition(b"\r\n")
            if not end:
                if len(head) > CHUNK_HEAD_BYTES_MAX:
                    raise ValueError("no chunk")
                break
            self._left, self._rest, self._is_inside = int(head.partition(b";")[0], 16), rest, True
            self.is_over = self._left == 0
        return b"".join(found)


def describe_error(error: BaseException) -> str:
    """Return a short description of a socket error."""
    if isinstance(error, ConnectionRefusedError):
        return "refused"
    text = getattr(error, "strerror", None) or str(error)
    return str(text) or type(error).__name__
