"""Starts a real etcd, and calls it or the etcd port by gRPC."""

import queue
import socket
import subprocess
from contextlib import contextmanager

import grpc

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.api.status import Status

WAIT_S = 30


class GrpcPeer:
    """Has the methods `call` and `open` of `EtcdNode`, for a server at an address."""

    def __init__(self, address):
        self.address = address
        self.channel = grpc.insecure_channel(
            address,
            [
                ("grpc.enable_http_proxy", 0),
                ("grpc.initial_reconnect_backoff_ms", 100),
                ("grpc.max_receive_message_length", -1),  # As in etcd's own client.
            ],
        )

    def call(self, name, request):
        try:
            return self._stub(self.channel.unary_unary, name)(request, timeout=WAIT_S, wait_for_ready=True)
        except grpc.RpcError as error:
            raise Status(error.code().value[0], error.details()) from None

    def open(self, name, timeout_s=4 * WAIT_S):
        return GrpcStream(self._stub(self.channel.stream_stream, name), timeout_s)

    @staticmethod
    def _stub(kind, name):
        method = METHODS[name]
        return kind(method.grpc_path, method.request.SerializeToString, method.response.FromString)


class GrpcStream:
    def __init__(self, stub, timeout_s):
        self._requests = queue.SimpleQueue()
        self._responses = stub(iter(self._requests.get, None), timeout=timeout_s)

    def write(self, request):
        self._requests.put(request)

    def read(self):
        """Waits for the next message, and returns a list of it."""
        return [next(self._responses)]

    def cancel(self):
        self._requests.put(None)
        self._responses.cancel()


@contextmanager
def real_etcd(directory):
    """Yields a `GrpcPeer` of a new etcd with one member."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        client, peer = (f"127.0.0.1:{each.getsockname()[1]}" for each in (first, second))
    flags = {
        "data-dir": directory / "etcd",
        "listen-client-urls": f"http://{client}",
        "advertise-client-urls": f"http://{client}",
        "listen-peer-urls": f"http://{peer}",
        "initial-advertise-peer-urls": f"http://{peer}",
        "initial-cluster": f"default=http://{peer}",
        "heartbeat-interval": 10,
        "election-timeout": 100,
        "unsafe-no-fsync": "true",
    }
    with (directory / "etcd.log").open("w") as log:
        process = subprocess.Popen(
            ["etcd", *(f"--{name}={value}" for name, value in flags.items())], stderr=log
        )
    etcd = GrpcPeer(client)
    try:
        yield etcd
    finally:
        etcd.channel.close()
        process.kill()
        process.wait()
