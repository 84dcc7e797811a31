"""Records the calls of a real API server of Kubernetes, and prints their shapes and which are batched.

    python -m tests.bench.kubernetes_calls

Needs micromamba. kubectl creates, reads, changes, lists and deletes pods, events and leases. The load "like
Kubernetes" of `load_aged.go` sends these shapes.
"""

import json
import select
import socket
import socketserver
import tempfile
import threading
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import hpack
from hyperframe.frame import DataFrame, Frame, HeadersFrame

from kvstore.base.config import split_address
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.fast_path.calls import OPERATIONS, FastCall
from kvstore.rules.access.caller import UNRESTRICTED
from tests.programs.kubernetes import api_server
from tests.programs.running import output_of
from tests.programs.stores import Nodes

OBJECT_COUNT = 100
PREFACE_BYTES, FRAME_HEAD_BYTES, MESSAGE_HEAD_BYTES = 24, 9, 5
POD = {"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "app", "image": "app"}]}}
EVENT = {"apiVersion": "v1", "kind": "Event", "involvedObject": {"namespace": "default"}}
LEASE = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease"}


def main():
    with (
        tempfile.TemporaryDirectory() as name,
        Nodes(Path(name)) as nodes,
        recording(nodes.leader()) as (address, sent),
        api_server([address], Path(name)) as kubectl,
    ):
        at_start = shapes_in(sent)
        work(kubectl)
        at_work = shapes_in(sent) - at_start
    for title, shapes in ("starting", at_start), ("at work", at_work):
        batched_count = sum(count for (is_batched, _), count in shapes.items() if is_batched)
        print(f"{title}: {batched_count} of {shapes.total()} unary calls are batched")
        for (is_batched, shape), count in shapes.most_common():
            print(f"{count:6}  {'batched' if is_batched else 'alone':7}  {shape}")


def work(kubectl):
    names = [{"metadata": {"name": f"n{number}"}} for number in range(OBJECT_COUNT)]
    given = "".join(json.dumps(kind | name) for kind in (POD, EVENT, LEASE) for name in names)
    output_of(*kubectl, "create", "serviceaccount", "default")
    for verb in "create --validate=false", "get", "label colour=red", "delete --wait=false":
        output_of(*kubectl, *verb.split(), "-f", "-", given=given)
        output_of(*kubectl, "get", "pods,events,leases", "--chunk-size=50")


@contextmanager
def recording(target):
    """Yields the address of a proxy, and what its clients have sent on each connection."""
    sent = []

    class Connection(socketserver.BaseRequestHandler):
        def handle(self):
            sent.append(own := bytearray())
            with suppress(ConnectionError), socket.create_connection(split_address(target)) as node:
                other = {self.request: node, node: self.request}
                while chunk := (source := select.select(other, [], [])[0][0]).recv(1 << 16):
                    if source is self.request:
                        own += chunk
                    other[source].sendall(chunk)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Connection) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", sent
        finally:
            server.shutdown()


def shapes_in(sent):
    shapes = Counter()
    for method, request in (call for each in list(sent) for call in unary_calls(bytes(each))):
        fast = FastCall(method, request, UNRESTRICTED, 0.0, 0.0, None)
        is_batched = method.name in OPERATIONS and OPERATIONS[method.name](fast) is not None
        shapes[is_batched, method.name + shape_of(fast.message())] += 1
    return shapes


def unary_calls(content):
    rest, decoder, methods, bodies = (
        memoryview(content)[PREFACE_BYTES:],
        hpack.Decoder(),
        {},
        defaultdict(bytes),
    )
    while len(rest) >= FRAME_HEAD_BYTES:
        frame, length = Frame.parse_frame_header(rest[:FRAME_HEAD_BYTES])
        frame.parse_body(rest[FRAME_HEAD_BYTES:][:length])
        rest, number = rest[FRAME_HEAD_BYTES + length :], frame.stream_id
        if isinstance(frame, HeadersFrame):
            methods[number] = METHODS[dict(decoder.decode(frame.data))[":path"].rpartition("/")[2]]
        elif isinstance(frame, DataFrame) and not methods[number].streams_requests:
            bodies[number] += frame.data
            if "END_STREAM" in frame.flags:
                yield methods[number], bodies[number][MESSAGE_HEAD_BYTES:]


def shape_of(value):
    """The names of the fields that are set."""
    if isinstance(value, int | bytes | str):
        return ""
    if not hasattr(value, "ListFields"):
        return "".join(map(shape_of, value))
    return f"({' '.join(field.name + shape_of(inner) for field, inner in value.ListFields())})"


if __name__ == "__main__":
    main()
