"""A gRPC connection to an `EtcdNode`, without a socket."""

from kvstore.ports.etcd.transport import http2
from kvstore.ports.etcd.transport.grpc import GrpcConnection
from tests.support import http2_frames as wire
from tests.support.http2_frames import opening

LIMITS = http2.Limits(header_bytes_max=32_768, header_s=10, body_s=30, write_s=30, write_bytes_min=65_536)


class Peer(wire.Received):
    """The client, and the socket of its connection."""

    def __init__(self, node, window=wire.WINDOW_MAX, first=None):
        super().__init__()
        self.node, self.held = node, node.port.held
        self.is_closed = False
        self.holds = []
        self.http2 = GrpcConnection(node.port, self, LIMITS, "10.9.9.9", "").http2
        self.send(first or opening(window))

    def send(self, content):
        self.http2.receive(content)
        self.node.runtime.turn()

    def wait(self, seconds):
        self.node.runtime.run(seconds)
        self.http2.sweep()
        self.node.port.sweep()
        self.node.runtime.turn()

    def write(self, content):
        assert not self.is_closed
        self.feed(content)

    def hold_input(self, is_held):
        self.holds.append(is_held)

    def hang_up(self, *, is_dropped):
        self.is_closed = True
