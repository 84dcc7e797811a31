"""Whether three nodes on small disks take many times their size in overwrites of a few keys.

    python -m tests.bench.small_disks                          # 10 GiB by each port: an hour
    python -m tests.bench.small_disks --ports redis --gib 2

All settings are the defaults. A watcher and a continuous backup follow the writes, and at the end the backup
is restored into a new cluster. The port `queue` puts, takes and acknowledges jobs, and has no watcher. The
exit code is 1 if a write was refused, the watcher has missed a change, or the restored values differ.

Each disk is a tmpfs in a mount namespace, so it takes memory. The archive is in the temporary directory, and
for etcd's keys it grows by all that is written.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from itertools import chain
from pathlib import Path

from grpc import RpcError

from chaos.targets.local import die_with_parent
from kvstore.base.config import split_address
from kvstore.client import Client
from kvstore.errors import KvError
from kvstore.ports.etcd.api.messages import pb
from kvstore.ports.etcd.api.status import Status
from kvstore.service.diagnosis.samples import Metrics
from tests.bench.processes import cpu_s
from tests.support.local_cluster import LocalCluster
from tests.support.real_etcd import GrpcPeer
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering

MIB = 1 << 20
WAIT_S = 60.0
REPORT_S = 20.0
KVCTL = [sys.executable, "-m", "kvstore.cli"]


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ports", default="http,etcd,redis", help=f"some of {','.join(PORTS)}")
    parser.add_argument("--disk-mib", type=int, default=1024)
    parser.add_argument("--gib", type=float, default=10, help="to write by each port")
    parser.add_argument("--rate", type=float, default=10, help="MB/s")
    parser.add_argument("--value-bytes", type=int, default=500_000)
    parser.add_argument("--keys", type=int, default=4)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--shards", type=int, default=16)
    parser.add_argument("--off", action="store_true", help="set history.yields to false")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.inside:
        os.execvp("unshare", ["unshare", "-rm", *sys.orig_argv, "--inside"])
    verdicts = []
    for name in options.ports.split(","):
        with tempfile.TemporaryDirectory() as directory:
            verdicts.append(run(name, Path(directory), options))
    sys.exit(not all(verdicts))


def run(name, directory, options):
    archive, kind = directory / "archive", PORTS[name]
    with on_small_disks(directory / "source", options) as cluster, archiver(cluster, archive) as said:
        with closing(kind(cluster)) as port:
            seen = Counter()
            port.watch(seen)
            last, written, refusals = load(name, port, cluster, options)
            missed = written if kind is not Queue else Counter()
            wait_for(lambda: not missed - seen)
        # The backup has the last write once its lag is less than that write's age.
        ended_at = time.monotonic()
        wait_for(lambda: lag_s(cluster) < time.monotonic() - ended_at - 2)
    with LocalCluster(directory / "copy", 1, options.shards, etcd=True, redis=True) as copy:
        serve(copy)
        subprocess.run([*KVCTL, "backup", "restore", archive, "--endpoints", copy.client["n1"]], check=True)
        with closing(kind(copy)) as port:
            is_restored = all(port.get(key) == value for key, value in last.items())
    missed_count, again_count = (missed - seen).total(), said.read_text().count("Starting a new full backup")
    print(
        f"{name}: {written.total()} writes, {refusals.total()} refused; the watcher missed {missed_count}; "
        f"the backup began again {again_count} times, and {'has' if is_restored else 'LACKS'} the last state",
        *(f"  {count} times: {refusal}" for refusal, count in refusals.most_common(5)),
        sep="\n",
        flush=True,
    )
    return is_restored and not (refusals or missed_count or again_count)


def load(name, port, cluster, options):
    """Returns each key's last value, its number of writes, and the refusals. No write is repeated."""
    last, written, refusals = {}, Counter(), Counter()
    began_at = reported_at = time.monotonic()
    count, free_min = int(options.gib * 1024 * MIB / options.value_bytes), options.disk_mib * MIB
    for number in range(count):
        sent_mb = number * options.value_bytes / 1e6
        time.sleep(max(0, began_at + sent_mb / options.rate - time.monotonic()))
        key, value = f"page{number % options.keys}", os.urandom(options.value_bytes)
        if refusal := port.put(key, value):
            refusals[refusal[:150]] += 1
        else:
            last[key] = value
            written[key] += 1
        for disk in map(os.statvfs, cluster.data.values()):
            free_min = min(free_min, disk.f_bavail * disk.f_frsize)
        if (now := time.monotonic()) - reported_at >= REPORT_S or number == count - 1:
            reported_at, used = now, metrics(cluster).of("kv_disk_used_bytes")
            uses = ", ".join(f"{labels['kind']} {byte_count / MIB:.0f}" for labels, byte_count in used)
            print(
                f"{name}: {sent_mb:.0f} MB at {sent_mb / (now - began_at):.1f} MB/s, {refusals.total()} "
                f"refused. MiB: least free so far {free_min // MIB}; n1 has {uses}, and has used "
                f"{cpu_s(cluster.pid('n1')):.1f} s of processor time",
                flush=True,
            )
    return ({} if isinstance(port, Queue) else last), written, refusals


@contextmanager
def on_small_disks(directory, options):
    settings = {"history": {"yields": False}} if options.off else {}
    with ExitStack() as stack:
        cluster = LocalCluster(directory, options.nodes, options.shards, settings, etcd=True, redis=True)
        for path in cluster.data.values():
            path.mkdir(parents=True)
            subprocess.run(
                ["mount", "-t", "tmpfs", "-o", f"size={options.disk_mib}m", "none", path], check=True
            )
            stack.callback(subprocess.run, ["umount", "-l", path], check=True)
        serve(stack.enter_context(cluster))
        yield cluster


def serve(cluster):
    cluster.start()
    cluster.wait_until_served(WAIT_S)
    wait_until_answering(cluster.redis["n1"])


@contextmanager
def archiver(cluster, archive):
    """Yields the file with its messages."""
    said = archive.with_suffix(".log")
    command = [*KVCTL, "backup", "follow", archive, "--endpoints", ",".join(cluster.client.values())]
    with (
        said.open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, preexec_fn=die_with_parent) as process,
    ):
        try:
            assert wait_for(lambda: "finished" in said.read_text()), said.read_text()
            yield said
        finally:
            process.terminate()


def wait_for(is_done):
    until = time.monotonic() + WAIT_S
    while not is_done() and time.monotonic() < until:
        time.sleep(0.2)
    return is_done()


def metrics(cluster):
    with closing(connect(cluster.client["n1"])) as connection:
        connection.request("GET", "/metrics")
        return Metrics.parse(connection.getresponse().read().decode())


def lag_s(cluster):
    return metrics(cluster).total("kv_change_reader_lag_seconds")


def connect(address):
    return HTTPConnection(*split_address(address), timeout=WAIT_S)


def count_in_thread(keys, seen):
    """A watch that breaks shows as missed changes."""

    def count():
        try:
            for key in keys:
                seen[key] += 1
        except OSError, KvError, HTTPException, RpcError, AssertionError:
            return

    threading.Thread(target=count, daemon=True).start()


# ---- the ports. `put` returns the refusal, or "" -------------------------------------------------


class Http:
    """Writes without the client, whose retries would hide a refusal."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._connection = connect(cluster.client["n1"])

    def _ask(self, method, target, body=None):
        self._connection.request(method, target, body)
        response = self._connection.getresponse()
        return response.status, response.read()

    def put(self, key, value):
        status, body = self._ask("PUT", f"/v1/kv/{key}", value)
        return "" if status < 300 else f"{status} {body!r}"

    def get(self, key):
        return self._ask("GET", f"/v1/kv/{key}")[1]

    def watch(self, seen):
        kv = Client(self._cluster.client[self._cluster.names[-1]])
        list(scan := kv.scan(prefix="page"))
        changes = kv.watch(prefix="page", from_=scan.pos, resync=False)
        count_in_thread((each.key.decode() for each in changes), seen)

    def close(self):
        self._connection.close()


class Etcd:
    """By gRPC, because the port's JSON API is slower than the load."""

    def __init__(self, cluster):
        self._peer, self._watcher = GrpcPeer(cluster.etcd["n1"]), GrpcPeer(cluster.etcd[cluster.names[-1]])

    def put(self, key, value):
        try:
            self._peer.call("Put", pb.PutRequest(key=key.encode(), value=value))
        except Status as status:
            return f"{status.code} {status.text}"
        return ""

    def get(self, key):
        found = self._peer.call("Range", pb.RangeRequest(key=key.encode())).kvs
        return found[0].value if found else None

    def watch(self, seen):
        stream = self._watcher.open("Watch", timeout_s=None)
        stream.write(pb.WatchRequest(create_request={"key": b"page", "range_end": b"pagf"}))
        responses = chain.from_iterable(iter(stream.read, None))
        assert next(responses).created
        count_in_thread((each.kv.key.decode() for response in responses for each in response.events), seen)

    def close(self):
        self._peer.channel.close()
        self._watcher.channel.close()


class Redis:
    """The watcher subscribes to key events."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._peer = RespPeer(split_address(cluster.redis["n1"]), WAIT_S)

    def put(self, key, value):
        [reply] = self._peer.exchange([[b"SET", key.encode(), value]])
        return "" if reply == ("+", b"OK") else repr(reply)

    def get(self, key):
        return self._peer.exchange([[b"GET", key.encode()]])[0][1]

    def watch(self, seen):
        peer = RespPeer(split_address(self._cluster.redis[self._cluster.names[-1]]), WAIT_S)
        peer.exchange([b"CONFIG SET notify-keyspace-events E$".split()])
        peer.exchange([b"SUBSCRIBE __keyevent@0__:set".split()])
        count_in_thread((message[-1][1].decode() for _, message in iter(peer.read, None)), seen)

    def close(self):
        self._peer.close()


class Queue:
    def __init__(self, cluster):
        self._client = Client(cluster.client["n1"])
        self._queue = self._client.queue("jobs")

    def put(self, key, value):
        try:
            self._queue.put(value)
            self._queue.take().ack()
        except KvError as error:
            return str(error)
        return ""

    def watch(self, seen):
        pass

    def close(self):
        self._client.close()


PORTS = {"http": Http, "etcd": Etcd, "redis": Redis, "queue": Queue}

if __name__ == "__main__":
    main()
