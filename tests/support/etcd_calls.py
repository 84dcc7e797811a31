"""Calls the methods of the etcd port in this process, without an encoding or a socket."""

from collections import deque

from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.api.status import CANCELLED
from kvstore.ports.etcd.call import EtcdCall
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.transport.metadata import credentials_of
from tests.support.api_node import ApiNode
from tests.support.users import add_user, set_mode


class LocalCall:
    """One call on any `EtcdPort`, also one of the simulator. It starts at once.

    `on_message(message)` and `on_end(failure)` are called back; `messages` and `failure` keep the same."""

    def __init__(
        self,
        port,
        name,
        request=None,
        *,
        token=None,
        timeout_s=None,
        requires_leader=False,
        wants_stale=False,
        on_message=lambda message: None,
        on_end=lambda failure: None,
        turn=lambda: None,
    ):
        self.messages = []
        self.failure = None
        self.is_ended = False
        self.is_backed_up = False
        self.has_room = True
        self._requests = deque()
        self._is_half_closed = False
        self._on_message, self._on_end, self._turn = on_message, on_end, turn
        credentials = credentials_of(token, "", "10.9.9.9")
        self.call = EtcdCall(port, METHODS[name], self, credentials, timeout_s, requires_leader)
        self.call.wants_stale = wants_stale
        port.start(self.call, request)
        turn()

    def write(self, request=None, **fields):
        """Send a message of the client's stream."""
        self._requests.append(self.call.method.request(**fields) if request is None else request)
        self._wake()

    def half_close(self):
        self._is_half_closed = True
        self._wake()

    def drain(self):
        """Undo `is_backed_up = True`, by which a test plays a slow reader."""
        self.is_backed_up = False
        self._wake()

    def cancel(self):
        self.call.abandon(CANCELLED)
        self._turn()

    def read(self):
        """Return the messages since the last `read`."""
        self._turn()
        messages, self.messages = self.messages, []
        return messages

    def result(self):
        """The response of a unary call. Raises its `Status`."""
        assert self.is_ended, "no answer yet"
        if self.failure is not None:
            raise self.failure
        return self.messages[-1]

    def _wake(self):
        self.call.wake()
        self._turn()

    # ---- `call.Channel` --------------------------------------------------------------------------

    @property
    def has_more_requests(self):
        return bool(self._requests) or not self._is_half_closed

    def take(self):
        return self._requests.popleft() if self._requests else None

    def send(self, message):
        assert isinstance(message, self.call.method.response), message
        self.messages.append(type(message).FromString(message.SerializeToString()))
        self._on_message(self.messages[-1])

    def encode_event(self, event):
        return pb.WatchResponse(events=[event]).SerializeToString()

    def send_events(self, response, pieces):
        response.MergeFromString(b"".join(pieces))
        self.send(response)

    def finish(self, last, failure):
        if last is not None:
            self.send(last)
        self.is_ended, self.failure = True, failure
        self._on_end(failure)


class EtcdNode(ApiNode):
    """An `ApiNode` with the etcd port. Methods are named as in etcd: `node.call("Put", key=b"a")`."""

    def __init__(self, *arguments, **sections):
        super().__init__(*arguments, **sections)
        self.port = EtcdPort(self.etcd.service)

    def call(self, name, request=None, /, *, token=None, **fields):
        """Return the response of a unary method, or raise its `Status`."""
        return self.open(name, request, token=token, **fields).result()

    def open(self, name, request=None, /, *, token=None, timeout_s=None, requires_leader=False, **fields):
        """Start a stream, or a unary call that may wait."""
        method = METHODS[name]
        if request is None and not method.streams_requests:
            request = method.request(**fields)
        options = {"token": token, "timeout_s": timeout_s, "requires_leader": requires_leader}
        return LocalCall(self.port, name, request, turn=self.runtime.turn, **options)


def secured_etcd(**users):
    """An `EtcdNode` with authentication on. `users` maps names to lists of grants; `root` is an admin."""
    node = EtcdNode()
    for name, grants in {"root": ["admin"], **users}.items():
        add_user(node, name, *grants)
    set_mode(node, "on")
    return node


def result_of(script, call):
    """Runs a simulated cluster until the call has succeeded, and returns its response."""
    script.run_until(lambda: call.is_ended, 6.0, "the call is answered")
    assert call.failure is None, call.failure
    return call.result()
