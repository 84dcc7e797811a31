"""How long large Redis commands hold a node's loop.

    python -m tests.bench.redis_holds --members 1000000

Each line has the longest wait for a PING on another connection, and the longest turn of any node's loop in
processor time, with the functions in which it spent most.
"""

import argparse
import gc
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

from kvstore.base.config import split_address
from tests.bench.timed_node import TimedCluster
from tests.support.real_redis import RespPeer
from tests.support.redis_nodes import wait_until_answering

MEMBERS_IN_A_COMMAND = 500
IDLE_S = 1.0
PATIENT = {"timeouts": {"request_s": 60}}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--members", type=int, default=1_000_000)
    parser.add_argument("--cases", default=",".join(CASES))
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    # This process must not delay its own pings.
    gc.disable()
    sys.setswitchinterval(0.0005)
    with (
        tempfile.TemporaryDirectory() as directory,
        TimedCluster(Path(directory), options.nodes, shards=1, redis=True, settings=PATIENT) as cluster,
    ):
        cluster.start()
        cluster.wait_until_served(60)
        wait_until_answering(cluster.redis["n1"])
        address = split_address(cluster.redis["n1"])
        with closing(RespPeer(address)) as peer, closing(RespPeer(address)) as pinger:
            for name in options.cases.split(","):
                CASES[name](Bench(cluster, peer, pinger, options.members))


class Bench:
    def __init__(self, cluster, peer, pinger, size):
        self._cluster, self._peer, self._pinger, self.size = cluster, peer, pinger, size

    def call(self, *words):
        return self._peer.exchange([[str(word).encode() for word in words]])[0]

    def fill(self, *head, words_each=1, step=MEMBERS_IN_A_COMMAND, size=None):
        size = size or self.size
        with self.timed(f"{head[0]} of {size:,}, {step:,} at a time"):
            for start in range(0, size, step):
                words = (
                    number for number in range(start, min(start + step, size)) for _ in range(words_each)
                )
                kind, text = self.call(*head, *words)
                assert kind != "-", text

    def pipelines(self, name, *arguments):
        """Ten connections each send 1,000 commands at once, all with new keys."""

        def send(number):
            with closing(RespPeer(split_address(self._cluster.redis["n1"]))) as peer:
                for turn in range(3):
                    keys = (f"{name}:{number}:{turn}:{index}" for index in range(1000))
                    peer.exchange([[word.encode() for word in (name, key, *arguments)] for key in keys])

        with self.timed(f"{name} in 10 pipelines of 1,000"), ThreadPoolExecutor(10) as pool:
            list(pool.map(send, range(10)))

    def multi(self, words, count):
        self.call("MULTI")
        for _ in range(count // 1000):
            self._peer.exchange([[word.encode() for word in words]] * 1000)
        with self.timed(f"EXEC of {count:,} {words[0]}"):
            kind, text = self.call("EXEC")
        if kind == "-":
            print(f"    {text.decode()}")

    def once(self, *words):
        with self.timed(" ".join(map(str, words))):
            kind, text = self.call(*words)
        if kind == "-":
            print(f"    {text.decode()}")

    def scan(self, *head):
        with self.timed(f"{head[0]} to the end"):
            cursor = None
            while cursor != 0:
                cursor = int(self.call(*head, cursor or 0, "COUNT", 1000)[1][0][1])

    def remove(self, *words):
        """Also waits for the sweep, which is over when the shard's writes stop."""
        with self.timed(" ".join(map(str, words)) + ", and the sweep"):
            self.call(*words)
            before = None
            while before != (before := self._applied()):
                time.sleep(IDLE_S)

    def _applied(self):
        return [row["applied"] for row in self._cluster.get("n1", "/v1/shards", 60)["shards"]]

    @contextmanager
    def timed(self, label):
        waits_s, is_over = [], threading.Event()

        def ping():
            while not waits_s or not is_over.wait(0.002):
                sent = time.monotonic()
                self._pinger.exchange([[b"PING"]])
                waits_s.append(time.monotonic() - sent)

        thread = threading.Thread(target=ping)
        self._cluster.longest_turn()
        began = time.monotonic()
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()
        took_s = time.monotonic() - began
        # A turn is noted only in the next one.
        time.sleep(0.2)
        turn_ms, places = self._cluster.longest_turn()
        print(
            f"{label:40} {took_s:6.2f} s, PING {max(waits_s) * 1000:4.0f} ms, "
            f"turn {turn_ms:4.0f} ms  {places}",
            flush=True,
        )


def hash_(bench):
    bench.fill("HSET", "hash", words_each=2)
    bench.scan("HSCAN", "hash")
    bench.once("HGETALL", "hash")
    bench.remove("DEL", "hash")


def set_(bench):
    bench.fill("SADD", "set")
    bench.scan("SSCAN", "set")
    bench.once("SMEMBERS", "set")
    bench.remove("PEXPIRE", "set", 1)


def emptied_hash(bench):
    bench.call("HSET", "queue", "stuck", "task")
    bench.fill("HSET", "queue", words_each=2)
    bench.fill("HDEL", "queue")
    bench.once("HGETALL", "queue")
    bench.remove("DEL", "queue")


def keys(bench):
    bench.fill("MSET", words_each=2)
    bench.once("DBSIZE")
    bench.once("KEYS", "*")
    bench.remove("FLUSHDB")
    bench.once("DBSIZE")


def large_writes(bench):
    for size in (1000, 10_000, 24_000):
        bench.fill("SADD", f"large:{size}", step=size, size=size)


def large_multis(bench):
    for words in (["INCR", "n"], ["GET", "n"]):
        bench.multi(words, 220_000)
    bench.fill("DEL", step=200_000, size=200_000)


def small_writes(bench):
    bench.pipelines("SET", "value", "EX", "1000")
    bench.pipelines("SADD", *"abcde")


CASES = {
    "hash": hash_,
    "set": set_,
    "emptied-hash": emptied_hash,
    "keys": keys,
    "large-writes": large_writes,
    "large-multis": large_multis,
    "small-writes": small_writes,
}

if __name__ == "__main__":
    main()
