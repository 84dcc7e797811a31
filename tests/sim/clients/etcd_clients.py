"""Clients of the etcd port: registers and counters for the checker of linearizability, and watches for the
checker of watches. They make the same calls as the clients of the chaos runs (`chaos/etcd_requests.py`)."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from chaos.checkers.watches import check_watches
from chaos.etcd_requests import STORED_PREFIX, Calls, Json, WatchTracker, calls_of, outcome_of
from chaos.history import History, Operation, Outcome
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.api.status import Status
from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.etcd.transport.json_messages import from_json, to_json
from tests.sim.clients.caller import Caller, parse
from tests.sim.world.cluster import SimCluster
from tests.support.etcd_calls import LocalCall

PREFIX = "etcd/"
DELAY_S = (0.0002, 0.002)
CATCH_UP_S = 30.0
LOST = "etcdserver: request timed out"


class Link:
    """One call at one node. `on_message(response)` and `on_end(error)` are called in order, until `close`.
    The error is a text, and empty after a success. A node that dies says nothing."""

    def __init__(
        self,
        caller: Caller,
        method: str,
        request: Json,
        on_message: Callable[[Json], None],
        on_end: Callable[[str], None],
    ) -> None:
        self._caller = caller
        self._on_message, self._on_end = on_message, on_end
        self._arrives_at = 0.0
        self._is_open = True
        self.call: LocalCall | None = None
        self.node = caller.node()
        self._process = caller.cluster.processes.get(self.node)
        if self._process is None:
            self._travel(on_end, "etcdserver: no leader")
        else:
            [message] = from_json(METHODS[method].request, msgspec.json.encode(request))
            caller.world.after(caller.rng.uniform(*DELAY_S), self.at_node, self._start, method, message)

    def at_node(self, action: Callable[..., None], *arguments: Any) -> None:
        if self._process is not None and self._process.runtime.is_alive:
            self._process.runtime.call_soon(action, *arguments)

    def close(self) -> None:
        self._is_open = False
        self.at_node(lambda: self.call and self.call.cancel())

    def _start(self, method: str, message: Any) -> None:
        if not self._is_open:
            return
        process = self._process
        if process.etcd_port is None:
            process.etcd_port = EtcdPort(process.etcd.service)
        is_stream = METHODS[method].streams_requests
        self.call = LocalCall(
            process.etcd_port,
            method,
            None if is_stream else message,
            timeout_s=None if is_stream else self._caller.attempt_s,
            requires_leader=is_stream and self._caller.number % 2 == 0,
            on_message=self._sent,
            on_end=self._ended,
        )
        if is_stream:
            self.call.write(message)

    def _sent(self, message: Any) -> None:
        response = parse(msgspec.json.encode(to_json(message)))
        self._process.runtime.when_done(self._travel, self._on_message, response)

    def _ended(self, failure: Status | None) -> None:
        self._process.runtime.when_done(self._travel, self._on_end, failure.text if failure else "")

    def _travel(self, deliver: Callable[[Any], None], what: Any) -> None:
        world = self._caller.world
        self._arrives_at = max(self._arrives_at, world.now + self._caller.rng.uniform(*DELAY_S))
        world.at(self._arrives_at, lambda: self._is_open and deliver(what))


class EtcdClient(Caller):
    """Sends puts, compare-and-sets, deletes, increments and gets. It sends nothing twice."""

    def __init__(
        self, cluster: SimCluster, number: int, history: History, rng: Random, keys: list[str]
    ) -> None:
        super().__init__(cluster, number, rng)
        self.is_reader = True
        self.history = history
        self.keys = keys
        self.read_share = 0.3
        self.compact_share = 0.0
        self.wrong: list[str] = []
        self._known: dict[str, int] = {}
        """The last revision seen of each key."""

    def ask_next(self) -> None:
        if self._known and self.rng.random() < self.compact_share:
            self._ask("Compact", {"revision": max(self._known.values())}, lambda *_: self.finished())
            return
        kind, key, argument = self._choose()
        operation = self.history.invoke(self.number, kind, key, argument, self.world.now)
        self._step(operation, calls_of(kind, key, argument), None)

    def check(self) -> list[str]:
        return [f"etcd client {self.number}: {wrong}" for wrong in self.wrong]

    def read_all(self) -> dict[str, int]:
        """Read each key, which reveals a lost write. Returns the revisions of those that exist."""
        held = {}
        for key in self.keys:
            read = self.history.invoke(self.number, "get", key, None, self.world.now)
            self._step(read, calls_of("get", key, None), None)
            self.world.run_until(self.world.now + self.attempt_s + 0.3)
            if read.outcome != "ok":
                self.wrong.append(f"{key} cannot be read in the end")
            elif read.result:
                held[key] = read.result["revision"]
        return held

    def _choose(self) -> tuple[str, str, Any]:
        key, draw = self.rng.choice(self.keys), self.rng.random()
        if self.may_only_read() or self.rng.random() < self.read_share:
            return "get", key, None
        if "count" in key:
            return "incr", key, {"by": 1}
        if draw < 0.15:
            return "delete", key, None
        self.sequence += 1
        argument: dict[str, Any] = {"value": f"{self.number}-{self.sequence}"}
        if draw < 0.25:
            argument["if_absent"] = True
        elif draw < 0.5 and key in self._known:
            argument["if_revision"] = self._known[key]
        return "put", key, argument

    def _step(self, operation: Operation, calls: Calls, response: Json | None) -> None:
        try:
            method, request = calls.send(response)
        except StopIteration as stop:
            self._end(operation, *stop.value)
            return

        def answered(response: Json | None, error: str) -> None:
            if response is not None:
                self._step(operation, calls, response)
                return
            if (outcome := "refused" if "a switchover to" in error else outcome_of(error)) is None:
                self.wrong.append(f"{method} was answered {error}")
            self.disappointed()
            self._end(operation, "refused" if method == "Range" else outcome or "unknown", None)

        operation.node = self._ask(method, request, answered)

    def _ask(self, method: str, request: Json, done: Callable[[Json | None, str], None]) -> str:
        """Returns the node that is asked."""
        pending = [done]

        def end(response: Json | None, error: str) -> None:
            if pending:
                link.close()
                self.world.stir(b"%d %a %a" % (self.number, response, error))
                pending.pop()(response, error)

        link = Link(self, method, request, lambda response: end(response, ""), lambda error: end(None, error))
        self.world.after(self.attempt_s + 0.2, end, None, LOST)
        return link.node

    def _end(self, operation: Operation, outcome: Outcome, result: Any) -> None:
        if outcome == "ok" and result:
            self._known[operation.key] = result["revision"]
        self.history.complete(operation, outcome, self.world.now, result)
        self.finished()


class EtcdWatcher(Caller):
    """Watches the keys of the other clients. It stops reading now and then, and often moves to another
    node."""

    def __init__(self, cluster: SimCluster, number: int, history: History, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.is_reader = True
        self._history = history
        self._tracker = WatchTracker(PREFIX)
        self._result: dict[str, Any] = {"events": [], "begun": None}
        self._link: Link | None = None

    def ask_next(self) -> None:
        if self._link is not None:
            return
        link = self._link = Link(self, "Watch", self._tracker.request(), self._take, self._ended)
        lasts_s = self.rng.uniform(0.0, 6.0)
        self.world.after(lasts_s, self._leave, link)
        self.world.after(self.rng.uniform(0, lasts_s), link.at_node, self._ask_for_progress, link)
        if self.rng.random() < 0.4:
            pause_s = self.rng.uniform(0, lasts_s)
            self.world.after(pause_s, link.at_node, self._stop_reading, link)
            self.world.after(pause_s + self.rng.uniform(0, 2), link.at_node, self._read_on, link)

    @staticmethod
    def _ask_for_progress(link: Link) -> None:
        if link.call is not None:
            link.call.write(progress_request={})

    @staticmethod
    def _stop_reading(link: Link) -> None:
        if link.call is not None:
            link.call.is_backed_up = True

    @staticmethod
    def _read_on(link: Link) -> None:
        if link.call is not None:
            link.call.drain()

    def _take(self, response: Json) -> None:
        self.world.stir(b"%a" % response)
        self._result["events"] += self._tracker.take(response)
        if self._tracker.next_revision and not self._result["begun"]:
            self._result["begun"] = self.world.now
        if response.get("canceled"):
            self._leave(self._link)

    def _ended(self, error: str) -> None:
        if outcome_of(error) is None:
            self._tracker.wrong.append(f"the stream ended with {error!r}")
        self._leave(self._link)

    def _leave(self, link: Link | None) -> None:
        if link is not None and link is self._link:
            link.close()
            self._link = None
            self.finished()

    def catch_up(self, held: dict[str, int]) -> list[str]:
        """Read on to the end of the history, where the keys have the revisions `held`, and judge it all."""
        tracker = self._tracker
        shard = self.cluster.shard_of(STORED_PREFIX)
        replicas = [each for process in self.cluster.processes.values() for each in process.replicas()]
        revision = max(each.machine.revision for each in replicas if each.shard == shard)
        self.is_stopped = False
        if self._link is None:
            self.finished()
        if not self.world.run_while(lambda: tracker.next_revision <= revision, CATCH_UP_S, 0.1):
            tracker.wrong.append(f"it stays at {tracker.next_revision}, below {revision}")
        self.is_stopped = True
        self.cluster.count("etcd_events", len(self._result["events"]))
        result = self._result | {"held": held}
        stream = Operation(self.number, "watch", PREFIX, {"is_final": True}, outcome="ok", result=result)
        wrong = [*tracker.wrong, *check_watches([*self._history.operations, stream])]
        return [f"watch {self.number} of etcd's keys: {each}" for each in wrong]
