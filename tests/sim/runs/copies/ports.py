"""A blocking client of all three ports of a simulated cluster, for the threads of `world/threads.py`."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.transport.json_messages import from_json, to_json
from kvstore.rules.access import tokens
from tests.sim.clients.access_clients import bearer
from tests.sim.world.cluster import Process, SimCluster
from tests.sim.world.redis_link import ErrorReply, Link
from tests.sim.world.threads import Future
from tests.support.etcd_calls import LocalCall

ANSWER_S = 0.5
ROOT, ANN = (tokens.make(name, b"\x01", b"s" * 20) for name in ("root", "ann"))


class Failed(Exception):
    """A request got an error, or no answer in time."""


class Ports:
    """Stays with one node until that gives no answer. Each call raises `Failed`, and accepts stale data."""

    def __init__(self, cluster: SimCluster, rng: Random, token: str = ROOT) -> None:
        self.cluster, self.rng, self.token = cluster, rng, token
        self.clock_ms = 0
        """The shard clock in the last answer by HTTP."""
        self._node = ""

    def http(
        self, method: str, target: str, content: object = None, *, may_miss: bool = False, identity: str = ""
    ) -> Any:
        """A text is sent as it is, and anything else as JSON. With `may_miss`, 404 and 410 return None."""
        headers = bearer(self.token) | {"Content-Type": "application/json", "KV-Stale": "1"}
        if identity:
            headers["Idempotency-Key"] = f'"{identity}"'
        body = b"" if content is None else msgspec.json.encode(content)
        if isinstance(content, str):
            body, headers["Content-Type"] = content.encode(), self.rng.choice(("text/plain", "text/csv"))
        response = self._ask(
            target, lambda at, done: self.cluster.request(at.name, method, target, headers, body, done)
        )
        assert response.status not in (400, 405, 415, 500), f"{method} {target}: {response.body}"
        if response.status in (404, 410) and may_miss:
            return None
        if response.status >= 300 or not response.body:
            raise Failed(f"{method} {target}: {response.status} {response.body}")
        self.clock_ms = int(response.headers.get("KV-Clock", 0))
        return msgspec.json.decode(response.body)

    def etcd(self, method: str, **request: object) -> Any:
        """Takes and returns etcd's JSON. Of a stream it returns the first response."""
        [message] = from_json(METHODS[method].request, msgspec.json.encode(request))
        is_stream = METHODS[method].streams_requests

        def start(at: Process, done: Callable[[Any], None]) -> None:
            at.etcd_port = at.etcd_port or EtcdPort(at.etcd.service)
            call = LocalCall(
                at.etcd_port,
                method,
                None if is_stream else message,
                token=self.token,
                wants_stale=True,
                on_message=lambda answer: done(msgspec.json.decode(msgspec.json.encode(to_json(answer)))),
                on_end=lambda failure: done(Failed(f"{method}: {failure and failure.text}")),
            )
            if is_stream:
                call.write(message)
                call.half_close()

        return self._ask(method, lambda at, done: at.runtime.call_soon(start, at, done))

    def redis(self, database: int, *commands: str) -> list[Any]:
        """Sends one pipeline on a new connection, and returns its replies."""
        opening = (f"AUTH {self.token}", "CLIENT SETNAME stale-reads", f"SELECT {database}")
        pipeline = [each.split(" ") for each in (*opening, *commands)]
        replies: list[Any] = []

        def start(at: Process, done: Callable[[Any], None]) -> None:
            def on_reply(reply: Any) -> None:
                replies.append(reply)
                if len(replies) == len(pipeline):
                    done(None)

            link = Link(at, self.rng, on_reply)
            link.send(*pipeline)
            self.cluster.world.after(ANSWER_S, link.close)

        self._ask(f"Redis' {commands}", start)
        for command, reply in zip(commands, replies[len(opening) :], strict=True):
            if isinstance(reply, ErrorReply):
                assert not reply.startswith(("ERR unknown", "ERR syntax", "ERR wrong")), f"{command}: {reply}"
                raise Failed(f"{command}: {reply}")
        return replies[len(opening) :]

    def _ask(self, what: str, start: Callable[[Process, Callable[[Any], None]], object]) -> Any:
        processes, answer = self.cluster.processes, Future()
        if processes:
            if self._node not in processes:
                self._node = self.rng.choice(sorted(processes))
            start(processes[self._node], answer.settle)
        if not answer.ended.wait(ANSWER_S):
            self._node = ""
            raise Failed(f"no answer to {what}")
        return answer.result()
