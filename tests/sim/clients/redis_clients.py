"""Clients of the Redis port: registers, counters, loaded scripts, queues and deadlines. Where they can, they
make the same calls as the clients of the chaos runs (`chaos/redis_requests.py`)."""

from collections import Counter
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

from chaos.checkers import queues
from chaos.history import History, Operation, Outcome
from chaos.redis_requests import WAYS, Calls, calls_of, outcome_of
from kvstore.ports.redis.engine import layout
from kvstore.ports.redis.engine.stored_scripts import sha_of
from kvstore.store.redis.space import prefix_of
from kvstore.types import NodeId
from tests.sim.checks.pace import DRIFT_MAX
from tests.sim.clients.caller import Caller
from tests.sim.world.cluster import SimCluster
from tests.sim.world.redis_link import ErrorReply, Link

ERA_S = 3.0
"""Keys are used for this long, so that few operations of unknown outcome meet in one."""
BACK_OFF_S = 0.15
PATIENCE_S = 8.0
"""Longer than a node tries, so a client gives up only on a node that is paused or dead."""


class RedisCaller(Caller):
    """Performs one operation at a time on a connection that it keeps for a while. It sends nothing twice."""

    def __init__(
        self, cluster: SimCluster, number: int, history: History, rng: Random, database: int = 0
    ) -> None:
        super().__init__(cluster, number, rng)
        self.history = history
        self.database = database
        self.loyalty = 0.7
        self.wrong: list[str] = []
        self.link: Link | None = None
        self._on_reply: Callable[[Any], None] = self._on_unasked

    def check(self) -> list[str]:
        return [f"redis client {self.number}: {wrong}" for wrong in self.wrong]

    def read_finally(self) -> None:
        """Read what reveals a lost write. The clients are stopped, and the cluster is healed."""

    def key(self, name: str) -> str:
        return f"db{self.database}/{int(self.world.now / ERA_S)}/{name}"

    def perform(
        self, kind: str, key: str, argument: Any, calls: Calls | None = None, patience_s: float = PATIENCE_S
    ) -> Operation:
        operation = self.history.invoke(self.number, kind, key, argument, self.world.now)
        calls = calls or calls_of(kind, key, argument, self.rng.choice(WAYS))
        operation.node, is_over = self.node(), False

        def end(outcome: Outcome, result: Any = None) -> None:
            nonlocal is_over
            if not is_over:
                is_over, self._on_reply = True, self._on_unasked
                self.history.complete(operation, outcome, self.world.now, result)
                self.cluster.count(f"redis_{kind}_{outcome}")
                self.world.note(
                    f"client {self.number} at {operation.node}: {kind} {key} {argument} {outcome} {result}"
                )
                if outcome in ("unknown", "refused"):
                    self.disappointed()
                    self._disconnect()
                self.world.after(0.0 if outcome in ("ok", "conflict") else BACK_OFF_S, self.finished)

        if self.link is None or self.link.process is not self.cluster.processes.get(operation.node):
            self._disconnect()
            calls = self._connect(operation.node, calls)
        if self.link is None:
            end("refused")
        else:
            self._look(self.link, self.world.now + patience_s, lambda: is_over, lambda: end("unknown"))
            self._step(calls, None, end)
        return operation

    def perform_now(self, kind: str, key: str, calls: Calls | None = None) -> Operation:
        operation = self.perform(kind, key, None, calls)
        self.world.run_while(lambda: self._on_reply != self._on_unasked, PATIENCE_S + 1)
        if operation.outcome != "ok":
            self.wrong.append(f"{key} cannot be read in the end")
        return operation

    def _connect(self, node: NodeId, calls: Calls) -> Calls:
        def after_select() -> Calls:
            yield [("SELECT", str(self.database))]
            return (yield from calls)

        if (process := self.cluster.processes.get(node)) is not None:
            self.link = Link(process, self.rng, lambda reply: self._on_reply(reply))
        return after_select() if self.database else calls

    def _disconnect(self) -> None:
        if self.link is not None:
            self.link.close()
        self.link = None

    def _look(
        self, link: Link, until: float, is_over: Callable[[], bool], give_up: Callable[[], None]
    ) -> None:
        if is_over():
            return
        if self.world.now >= until or not (link.is_open and link.process.runtime.is_alive):
            give_up()
        else:
            self.world.after(min(0.2, until - self.world.now), self._look, link, until, is_over, give_up)

    def _step(self, calls: Calls, last_reply: Any, end: Callable[..., None]) -> None:
        try:
            commands = calls.send(last_reply)
        except StopIteration as stop:
            end(*stop.value)
            return
        replies = []

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) < len(commands):
                return
            if (error := next(_errors_in(replies), None)) is None:
                self._step(calls, reply, end)
            elif error.startswith("NOSCRIPT"):
                self._step(calls, None, end)
            else:
                end(self._outcome_of(error, commands[-1][0]))

        self._on_reply = on_reply
        self.link.send(*commands)

    def _outcome_of(self, error: str, command: str) -> Outcome:
        is_refused = error.endswith("nothing was written") or error.startswith("READONLY")
        outcome = "refused" if is_refused else outcome_of(error)
        if outcome is None:
            self.wrong.append(f"{command} was answered {error}")
        return outcome or "unknown"

    def _on_unasked(self, reply: Any) -> None:
        self.wrong.append(f"nothing asked for {reply!r}")

    def unique(self) -> str:
        self.sequence += 1
        return f"{self.number}-{self.sequence}"


def _errors_in(reply: Any) -> Iterator[str]:
    if isinstance(reply, ErrorReply):
        yield reply
    elif isinstance(reply, list):
        for item in reply:
            yield from _errors_in(item)


class RegisterClient(RedisCaller):
    """Sets, deletes, increments and gets: alone, in MULTI, under WATCH and from scripts."""

    read_share = 0.3
    names = ("count", "k0")

    def ask_next(self) -> None:
        key, draw = self.key(self.rng.choice(self.names)), self.rng.random()
        if self.may_only_read() or self.rng.random() < self.read_share:
            self.perform("get", key, None)
        elif "count" in key:
            self.perform("incr", key, {"by": 1})
        elif draw < 0.15:
            self.perform("delete", key, None)
        else:
            self.perform("put", key, {"value": self.unique(), **({"if_absent": True} if draw < 0.4 else {})})

    def read_finally(self) -> None:
        for key in sorted({each.key for each in self.history.operations if each.process == self.number}):
            self.perform_now("get", key)


class ScriptClient(RedisCaller):
    """To the checker the store of scripts is a register: a load sets it, and a flush clears it."""

    SOURCE = "return 'loaded'"
    SHA = sha_of(SOURCE.encode()).decode()

    def ask_next(self) -> None:
        kind = self.rng.choice(("put", "get", "get", "flush"))
        if kind == "flush":
            # A flush does not say whether the script was there, as a delete would have to.
            self.perform("put", "script", {"value": "flushed"}, self._calls(("SCRIPT", "FLUSH")))
        elif kind == "put":
            self.perform("put", "script", {"value": "loaded"}, self._calls(("SCRIPT", "LOAD", self.SOURCE)))
        else:
            self.perform("get", "script", None, self._get())

    @staticmethod
    def _calls(command: tuple[str, ...]) -> Calls:
        yield [command]
        return "ok", None

    def _get(self) -> Calls:
        if self.rng.random() < 0.7:
            is_loaded = yield [("EVALSHA", self.SHA, "0")]
        else:
            [is_loaded] = yield [("SCRIPT", "EXISTS", self.SHA)]
        return "ok", {"value": "loaded" if is_loaded else "flushed"}

    @classmethod
    def begin(cls, history: History) -> None:
        history.complete(history.invoke(-1, "put", "script", {"value": "flushed"}, 0.0), "ok", 0.0, None)


class MoveClient(RedisCaller):
    """Pushes, and takes with BLMOVE. One of the clients that share the history judges it."""

    def ask_next(self) -> None:
        key, draw = self.key("moved"), self.rng.random()
        if draw < 0.1:
            self.perform("lists", key, None)
        elif draw < 0.5:
            self.perform("push", key, self.unique())
        else:
            self.perform("take", key, None)

    def read_finally(self) -> None:
        for key in sorted({each.key for each in self.history.operations}):
            self.perform_now("lists", key)
        self.wrong += queues.check(self.history.operations)


class PopClient(RedisCaller):
    """Pushes with LPUSH, and pops with BRPOP. Only a pop without a definite answer may lose an element."""

    def ask_next(self) -> None:
        key = self.key("popped")
        if self.rng.random() < 0.45:
            element = self.unique()
            self.perform("push", key, element, one_call("LPUSH", key, element))
        else:
            timeout_s = self.rng.choice((0.05, 0.3, 2.0))
            patience_s = 0.1 if self.rng.random() < 0.03 else PATIENCE_S + timeout_s
            self.perform("pop", key, None, one_call("BRPOP", key, str(timeout_s)), patience_s)

    def read_finally(self) -> None:
        for key in sorted({each.key for each in self.history.operations}):
            operations = [each for each in self.history.operations if each.key == key]
            left = self.perform_now("rest", key, one_call("LRANGE", key, "0", "-1")).result
            if left is not None:
                self.wrong += [f"queue {key}: {wrong}" for wrong in _miscounts(operations, left)]


def _miscounts(operations: list[Operation], left: list[str]) -> Iterator[str]:
    pushes = {each.argument: each.outcome for each in operations if each.kind == "push"}
    pops = [each for each in operations if each.kind == "pop"]
    found = Counter([*left, *(each.result[1] for each in pops if each.result)])
    for element, count in found.items():
        if count > 1 or pushes[element] == "refused":
            yield f"{element} came out {count} times, and its push was {pushes[element]}"
    lost = [element for element, outcome in pushes.items() if outcome == "ok" and element not in found]
    if len(lost) > sum(each.outcome == "unknown" for each in pops):
        yield f"{', '.join(lost)} are lost, and fewer answers are"


class LeavingClient(RedisCaller):
    """Waits in BRPOP, and leaves as soon as its node freezes, or after a while. Only then does it push an
    element, which must stay in the list."""

    def ask_next(self) -> None:
        process = self.cluster.processes.get(self.rng.choice(sorted(self.cluster.processes) or [None]))
        if process is None:
            self.world.after(BACK_OFF_S, self.finished)
            return
        key, link = self.key(f"left{self.unique()}"), Link(process, self.rng, lambda _: None)
        link.send(("BRPOP", key, 0))
        self.world.after(0.1, self._leave, link, key, self.world.now + 2.0)

    def _leave(self, link: Link, key: str, at: float) -> None:
        if link.process.runtime.paused_until <= self.world.now < at and not self.is_stopped:
            self.world.after(0.02, self._leave, link, key, at)
            return
        self.home, self.loyalty = self._holder_of(key), 1.0
        link.close()
        if self.home is None:
            self.finished()
        else:
            self.world.after(0.01, self.perform, "push", key, "job", one_call("LPUSH", key, "job"))

    def _holder_of(self, key: str) -> NodeId | None:
        """The leader, if the command rests there. A copy that is still on its way may rightly pop."""
        shard = self.cluster.shard_of(prefix_of(0).decode())
        process = self.cluster.leader_of(shard)
        leader = process and process.redis.service._routing._sequencers.get(shard)
        task = leader and leader._waiters.next_after(prefix_of(0) + layout.key_of(key.encode()), None)
        if not task or task.must_be_stored:
            return None
        is_held = any(call.request.held_until_s > process.runtime.now() + 1 for call in task.calls)
        return process.api.service.backend.view.me if is_held else None

    def read_finally(self) -> None:
        for push in [each for each in self.history.operations if each.outcome == "ok"]:
            if self.perform_now("rest", push.key, one_call("LLEN", push.key)).result == 0:
                self.wrong.append(f"the element of {push.key} was popped for a client that had left")


class DeadlineClient(RedisCaller):
    """Sets keys with short lives, each once, and looks at them around their deadlines."""

    SLACK_S = 0.003
    """The shard clock counts whole milliseconds."""

    def ask_next(self) -> None:
        sets = [each for each in self.history.operations[-30:] if each.kind == "set" and each.outcome == "ok"]
        if not sets or self.rng.random() < 0.2:
            key, life_ms = self.key(f"life{self.unique()}"), self.rng.choice((30, 100, 400))
            self.perform("set", key, life_ms, self._with_term(one_call("SET", key, "v", "PX", str(life_ms))))
        else:
            key = self.rng.choice(sets[-3:]).key
            self.perform(
                "look", key, None, self._with_term(calls_of("get", key, None, self.rng.choice(WAYS)))
            )

    def _with_term(self, calls: Calls) -> Calls:
        """The result is the reply, and the leadership if it was one and the same throughout."""
        before = self._leadership()
        outcome, reply = yield from calls
        return outcome, (reply, before if before == self._leadership() else None)

    def _leadership(self) -> object:
        shard = self.cluster.shard_of(f"_redis/{{db{self.database}}}/")
        leader = self.cluster.leader_of(shard)
        return leader and (shard, leader.node.host.replicas[shard].led_term)

    def read_finally(self) -> None:
        answered = [each for each in self.history.operations if each.outcome == "ok"]
        for write in (each for each in answered if each.kind == "set"):
            looks = [each for each in answered if each.kind == "look" and each.key == write.key]
            self.wrong += [f"life of {write.key}: {wrong}" for wrong in self._misjudged(write, looks)][:1]

    def _misjudged(self, write: Operation, looks: list[Operation]) -> Iterator[str]:
        life_s = write.argument / 1000
        gone_at = min((look.returned for look in looks if look.result[0] is None), default=float("inf"))
        jumped_s = sum(seconds for at, seconds in self.cluster.clock_jumps if at <= gone_at)
        if (gone_at - write.invoked) * (1 + DRIFT_MAX) + jumped_s + self.SLACK_S < life_s:
            yield f"it was gone at {gone_at:.3f}, before its deadline"
        for look in (each for each in looks if each.result[0] is not None):
            if look.invoked > gone_at:
                yield f"it was gone at {gone_at:.3f}, and there again at {look.invoked:.3f}"
            # The shard clock stands still while there is no leader, so only one leader's time is certain.
            is_timed = write.result[1] is not None and write.result[1] == look.result[1]
            if is_timed and (look.invoked - write.returned) * (1 - DRIFT_MAX) > life_s + self.SLACK_S:
                yield f"it was there at {look.invoked:.3f}, after its deadline"


def one_call(*command: str) -> Calls:
    return "ok", (yield [command])
