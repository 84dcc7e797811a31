"""Asks one node for every kind of operation. Other clients check what is answered, and this one that it is.

A checkup is prepared first and judged later, so its leases, waits and watches can be older than a fault.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

from kvstore.base.budget import LARGE_BYTES
from kvstore.base.http.messages import Request, Response
from kvstore.base.runtime.promises import Promise, gather, spawn
from kvstore.node.replication.routing import router
from kvstore.types import NodeId
from tests.sim.clients import etcd_clients
from tests.sim.clients.caller import Caller, parse
from tests.sim.world import redis_link
from tests.sim.world.cluster import SimCluster

LARGE_VALUE = b"x" * 3000
"""Larger than a packet."""
LEASE_S = 15
WAIT_S = 60
RETRY_S = 0.5


class NotServed(Exception):
    pass


class Checkup(Caller):
    """Begins at once, and retries what fails. After `judge` no request may fail."""

    def __init__(self, cluster: SimCluster, number: int, name: NodeId, worker_count: int) -> None:
        super().__init__(cluster, number, Random(f"{cluster.world.seed}/checkup/{number}"))
        self.home, self.loyalty, self.attempt_s = name, 1.0, cluster.config.timeouts.request_s
        self.process = cluster.processes[name]
        self._name = f"checkup{number}-"
        self._worker_count = worker_count
        self._judged: Promise[None] = Promise()
        self.put_s = 0.0
        """How long the slowest put took."""
        self._problems: dict[str, str] = {}
        kinds = (self.keys, self.transaction, self.lease, self.lock, self.watch, self.queue, self.limit)
        self.done = gather(spawn(self._run(kind)) for kind in (*kinds, self.redis, self.etcd))

    def judge(self) -> None:
        self._judged.resolve(None)

    def check(self) -> list[str]:
        if self.done.is_done:
            self.done.result()
        return [f"{kind}: {problem}" for kind, problem in self._problems.items()]

    async def _run(self, kind: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._problems[kind.__name__] = "no answer"
        try:
            await kind()
            del self._problems[kind.__name__]
        except NotServed as error:
            self._problems[kind.__name__] = str(error)[:300]

    # ---- the operations --------------------------------------------------------------------------

    async def keys(self) -> None:
        await self._judged
        for key in (keys := self._key_of_each_shard("key")):
            began = self.world.now
            await self._ask("PUT", f"/v1/kv/{key}", LARGE_VALUE)
            self.put_s = max(self.put_s, self.world.now - began)
            consistency = self.rng.choice(("linearizable", "lease"))
            _expect(await self._ask("GET", f"/v1/kv/{key}?consistency={consistency}"), LARGE_VALUE)
        page = parse(await self._ask("GET", f"/v1/kv?prefix={self._name}key"))
        _expect([item["key"] for item in page["items"]], sorted(keys))

    async def transaction(self) -> None:
        """The first is in flight when the fault begins, and must not keep its keys locked."""
        puts = [{"op": "put", "key": key, "value": "1"} for key in self._key_of_each_shard("txn")]
        await self._ask("POST", "/v1/txn", {"then": puts})
        await self._judged
        await self._ask("POST", "/v1/txn", {"then": puts})

    async def lease(self) -> None:
        lease = parse(await self._ask("POST", "/v1/leases", {"ttl": LEASE_S}))["lease"]
        while not self._judged.is_done:
            await self._ask("PUT", f"/v1/leases/{lease}/keepalive")
            await self.world.sleep(1.0)
        await self._ask("PUT", f"/v1/kv/{self._name}leased?lease={lease}", b"1")
        await self._ask("DELETE", f"/v1/leases/{lease}")

    async def lock(self) -> None:
        path = f"/v1/locks/{self._name}"
        token = parse(await self._ask("POST", path, {"ttl": WAIT_S}))["token"]
        waiter = self._send("POST", path, {"ttl": WAIT_S, "wait": WAIT_S})
        await self._judged
        await self._ask("DELETE", f"{path}/{token}")
        await self._ask("DELETE", f"{path}/{parse(_body_of(await waiter))['token']}")

    async def watch(self) -> None:
        keys = self._key_of_each_shard("watched")
        position = parse(await self._ask("GET", f"/v1/kv?prefix={self._name}watched"))["pos"]
        stream = _Stream(self, f"/v1/watch?prefix={self._name}watched&from={position}", keys)
        await self._judged
        for key in keys:
            await self._ask("PUT", f"/v1/kv/{key}", b"1")
        await stream.has_all

    async def queue(self) -> None:
        path = f"/v1/queues/{self._name}"
        worker = self._send("POST", f"{path}/take?wait={WAIT_S}")
        await self._judged
        await self._ask("POST", f"{path}/items", b"job")
        await self._ask("POST", f"{path}/{parse(_body_of(await worker))['token']}/ack")

    async def limit(self) -> None:
        await self._judged
        await self._ask(
            "PUT",
            "/v1/limits/policies/checkup",
            {"by": "user", "rate": 100, "period": "1s", "endpoints": ["GET /checkup"]},
        )
        await self._ask("POST", "/v1/limits/check", {"user": self._name, "endpoint": "GET /checkup"})

    async def redis(self) -> None:
        workers = [self._redis("BLPOP", self._name, 0) for _ in range(self._worker_count)]
        await self._judged
        for reply in await gather(self._redis("RPUSH", self._name, "job") for _ in workers):
            if isinstance(reply, redis_link.ErrorReply):
                raise NotServed(reply)
        for worker in workers:
            _expect(await worker, [self._name, "job"])
        _expect(await self._redis("LLEN", self._name), 0)

    async def etcd(self) -> None:
        key = b64encode(self._name.encode()).decode()
        await self._judged
        await self._etcd("Put", {"key": key, "value": key})
        _expect((await self._etcd("Range", {"key": key}))["kvs"][0]["value"], key)

    # ---- requests --------------------------------------------------------------------------------

    def _key_of_each_shard(self, kind: str) -> list[str]:
        return [self.cluster.key_in(shard, self._name + kind) for shard in self.cluster.shard_map.shards]

    async def _ask(self, method: str, target: str, body: bytes | dict[str, Any] = b"") -> bytes:
        return _body_of(await self._send(method, target, body))

    def _send(self, method: str, target: str, body: bytes | dict[str, Any] = b"") -> Promise[Response]:
        answer: Promise[Response] = Promise()
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        headers = {}
        if method != "GET" and (self.is_identified or not self._judged.is_done):
            headers["Idempotency-Key"] = f"{self.rng.getrandbits(64):x}"

        def attempt() -> None:
            may_fail = not self._judged.is_done
            # Some seeds let a leader keep only a few writes in its log, and a prepare waits only briefly.
            may_be_shed = target == "/v1/txn" and router.LARGE_BYTES < LARGE_BYTES

            def answered(response: Response) -> None:
                if (may_fail and response.status in (503, 504)) or (may_be_shed and response.status == 429):
                    self.world.after(RETRY_S, attempt)
                else:
                    self.world.after(0.0, answer.resolve, response)

            if self.is_connected:
                self.cluster.request(self.process.name, method, target, headers, content, answered)

        attempt()
        return answer

    @property
    def is_connected(self) -> bool:
        return self.process.runtime.is_alive and not self.is_stopped

    def _redis(self, *command: object) -> Promise[Any]:
        reply: Promise[Any] = Promise()
        link = redis_link.Link(self.process, self.rng, reply.resolve)
        link.send(command)
        reply.on_done(lambda _: link.close())
        return reply

    async def _etcd(self, method: str, request: dict[str, Any]) -> Any:
        messages, error = [], Promise[str]()
        etcd_clients.Link(self, method, request, messages.append, error.resolve)
        _expect(await error, "")
        return messages[0]


class _Stream:
    """A watch that waits for a change of each key. It is opened again if it ends."""

    is_open = True

    def __init__(self, checkup: Checkup, target: str, keys: list[str]) -> None:
        self._checkup, self._target, self._missing = checkup, target, set(keys)
        self.has_all: Promise[None] = Promise()
        self._open()

    def _open(self) -> None:
        cluster, process = self._checkup.cluster, self._checkup.process
        if self._checkup.is_connected and self._missing:
            request = cluster.open(process, "GET", self._target, {}, self)
            self.has_all.on_done(lambda _: cluster.hang_up(process.name, request))

    def answer(self, request: Request, response: Response) -> None:
        self.end()

    def open_stream(self, request: Request, response: Response) -> _Stream:
        return self

    def write(self, piece: bytes) -> bool:
        self._missing -= {parse(line).get("key") for line in piece.splitlines()}
        if not self._missing:
            self.has_all.resolve(None)
        return True

    def end(self) -> None:
        self._checkup.world.after(RETRY_S, self._open)


def _body_of(response: Response) -> bytes:
    if response.status >= 300:
        raise NotServed(f"{response.status} {parse(response.body).get('detail')}")
    return response.body


def _expect(got: object, expected: object) -> None:
    if got != expected:
        raise NotServed(f"got {got!r}, expected {expected!r}")
