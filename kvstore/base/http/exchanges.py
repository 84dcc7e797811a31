"""A request together with the state that its connection needs to answer it."""

from typing import TYPE_CHECKING

from kvstore.base.budget import Reservation
from kvstore.base.http.messages import BodyStream, Request, Response
from kvstore.base.http.parser import Head, HttpVersion11
from kvstore.base.http.stream import Stream
from kvstore.base.http.upgrade import Upgrade
from kvstore.base.http.upload import Upload

if TYPE_CHECKING:
    from kvstore.base.http.connection import Connection


class Exchange(Request):
    __slots__ = ("closing", "is_last", "ready", "stream", "takes_chunks", "waited_s")

    reservation: Reservation | None = None

    def __init__(
        self, head: Head, body: bytes, connection: Connection, is_last: bool, closing: bytes
    ) -> None:
        # Sets the fields of `Request` without calling its constructor, to save a call per request.
        self.method = head.method
        self.target = head.path
        self.headers = head.headers
        self.body = body
        self.address = connection.address
        self.client_name = connection.client_name
        self.sink = connection
        self.is_answered = self.has_left = False
        self.on_end_of_input = self.on_gone = None
        self.waited_s = sliced.waited_s if (sliced := connection.listener.input) else 0.0
        self.is_last = is_last
        """The connection closes after this response."""
        self.closing = closing
        """The response's Connection header line, or empty."""
        self.takes_chunks = head.version is HttpVersion11
        self.ready: bytes | None = None
        """The encoded response, while it waits for earlier responses to be written."""
        self.stream: Stream | None = None


class LargeExchange(Exchange):
    """A request whose body counts in the node's budget until it is answered."""

    __slots__ = ("reservation",)

    reservation: Reservation

    def respond(self, response: Response) -> None:
        self.reservation.release()
        super().respond(response)

    def respond_stream(self, response: Response) -> BodyStream:
        self.reservation.release()
        return super().respond_stream(response)


class UploadExchange(Exchange):
    """A request that is dispatched before its body has arrived."""

    __slots__ = ("_upload",)

    def __init__(
        self, head: Head, upload: Upload, connection: Connection, is_last: bool, closing: bytes
    ) -> None:
        super().__init__(head, b"", connection, is_last, closing)
        self._upload = upload

    @property
    def upload(self) -> Upload:
        return self._upload

    def respond(self, response: Response) -> None:
        self._close_if_unread()
        super().respond(response)

    def respond_stream(self, response: Response) -> BodyStream:
        self._close_if_unread()
        return super().respond_stream(response)

    def _close_if_unread(self) -> None:
        """Close the connection after this response if the body has not fully arrived: a next request could be
        read only after the rest of that body."""
        if not self._upload.is_complete:
            self.is_last, self.closing = True, b"Connection: close\r\n"


class UpgradeExchange(Exchange):
    """A WebSocket handshake. It is the last request of its connection, whatever the response."""

    __slots__ = ("upgrade",)

    def __init__(self, head: Head, upgrade: Upgrade, connection: Connection) -> None:
        super().__init__(head, b"", connection, True, b"Connection: close\r\n")
        self.upgrade = upgrade

    def respond_stream(self, response: Response) -> BodyStream:
        if response.status == 101:
            self.closing = b"Connection: Upgrade\r\n"
        return super().respond_stream(response)
