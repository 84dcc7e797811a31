"""The Lock and Election services answer like those of a real etcd, and exclude the users of Go's recipes."""

import shutil
import subprocess

import pytest

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.api.status import Status
from tests.integration.etcd_answers import answer_of
from tests.support.etcd_calls import EtcdNode
from tests.support.local_cluster import served_cluster
from tests.support.real_etcd import GrpcPeer, real_etcd

pytestmark = pytest.mark.skipif(
    not (shutil.which("etcd") and shutil.which("etcdctl")), reason="needs etcd-server and etcd-client"
)
OFFICE = {"name": b"e", "key": b"e/1a", "rev": 6, "lease": 26}
CALLS = [
    ("LeaseGrant", {"ID": 26, "TTL": 600}),
    ("LeaseGrant", {"ID": -3, "TTL": 600}),
    ("Lock", {"name": b"l", "lease": 26}),
    ("Lock", {"name": b"", "lease": -3}),
    ("Lock", {"name": b"l", "lease": 99}),
    ("Unlock", {"key": b"l/1a"}),
    ("Unlock", {"key": b"l/1a"}),
    ("Unlock", {"key": b"/-3"}),
    ("Unlock", {}),
    ("Leader", {"name": b"e"}),
    ("Campaign", {"name": b"e", "lease": 99}),
    ("Campaign", {"name": b"e", "lease": 26, "value": b"1"}),
    ("Proclaim", {"leader": OFFICE, "value": b"2"}),
    ("Proclaim", {"leader": OFFICE | {"rev": 5}}),
    ("Proclaim", {}),
    ("Leader", {"name": b"e"}),
    ("Resign", {"leader": OFFICE | {"rev": 5}}),
    ("Resign", {}),
    ("Resign", {"leader": OFFICE}),
    ("Leader", {"name": b"e"}),
]


def test_calls_that_do_not_wait_get_etcds_answers(tmp_path):
    node = EtcdNode()
    with real_etcd(tmp_path) as etcd:
        requests = [(name, METHODS[name].request(**fields)) for name, fields in CALLS]
        ours, theirs = ([answer_of(server, *each) for each in requests] for server in (node, etcd))
    for call, our, their in zip(CALLS, ours, theirs, strict=True):
        # Here etcd gives every error the code 2. The port gives those of keys and leases their usual codes.
        is_usual = isinstance(our, tuple) and our[1].startswith("etcdserver")
        assert ((2, our[1]) if is_usual else our) == their, call


@pytest.mark.slow
def test_etcdctl_and_the_lock_service_wait_for_each_other(tmp_path):
    with served_cluster(tmp_path, shards=1, etcd=True) as cluster:
        first, second, *_ = cluster.etcd.values()
        peer = GrpcPeer(first)

        def call(method, **fields):
            return peer.call(method, METHODS[method].request(**fields))

        def next_event():
            while not (events := watch.read()[0].events):
                pass
            return events[0].kv

        while True:
            try:
                held = call("Lock", name=b"l")
                break
            except Status as status:
                if "feature level" not in status.text:
                    raise
        watch = peer.open("Watch")
        everything = {"key": b"\0", "range_end": b"\0", "start_revision": held.header.revision + 1}
        watch.write(METHODS["Watch"].request(create_request=everything))
        command = ["etcdctl", "--endpoints", second, "lock", "l"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as etcdctl:
            try:
                queued = next_event()
                call("Unlock", key=held.key)
                assert etcdctl.stdout.readline().strip() == queued.key
                assert next_event().key == held.key
                lock = peer._stub(peer.channel.unary_unary, "Lock")
                waiting = lock.future(METHODS["Lock"].request(name=b"l"), timeout=60)
                mine = next_event()
            finally:
                etcdctl.terminate()
        released = next_event()
        assert (released.key, waiting.result().key) == (queued.key, mine.key)
        assert waiting.result().header.revision >= released.mod_revision
        watch.cancel()
        peer.channel.close()
