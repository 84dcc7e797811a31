"""Producers and workers of a few work queues. A worker may hang up while it waits, or abandon its item.
Some work in turns, and some jobs are cancelled while their workers go on."""

from collections.abc import Callable
from random import Random
from typing import Any

from msgspec.json import encode

from chaos.checkers.jobs import check_jobs
from chaos.history import History, Operation, Outcome
from kvstore.base.http.messages import Response
from kvstore.store.kv.queries import Scan
from kvstore.store.queues.layout import Layout
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.world.cluster import SimCluster

TTL_S = 2.0
_ACTIONS = {"keep_job": ("PUT", "keepalive"), "ack_job": ("POST", "ack"), "release_job": ("POST", "release")}


class QueueClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, rng: Random, names: list[str]) -> None:
        super().__init__(cluster, number, rng)
        self.names = names
        self.loyalty, self.late_share = 0.5, 0.1
        self.own = History()
        self.crowd: list[QueueClient] = []
        """All queue clients; set only in the client that checks their histories."""

    def ask_next(self) -> None:
        name = self.rng.choice(self.names)
        if self.rng.random() < 0.15:
            values = [f"{self.number}/{len(self.own.operations)}/{each}" for each in range(3)]
            ask = Ask(
                "POST",
                f"/v1/queues/{name}/batch",
                {},
                encode({"items": [{"value": each} for each in values]}),
            )
            self._ask("enqueue_many", name, values, ask, lambda _: self._turn(name, [], 3))
            return
        if self.rng.random() < 0.45:
            value = f"{self.number}/{len(self.own.operations)}"
            ask = Ask("POST", f"/v1/queues/{name}/items", {}, value.encode())
            self._ask("enqueue", name, value, ask, lambda _: self.finished())
            return
        ask = Ask("POST", f"/v1/queues/{name}/take?ttl={TTL_S}&wait={self.rng.choice((0, 0.3, 0.7))}", {})
        attempt = self._ask("take_job", name, {"ttl_s": TTL_S}, ask, self._taken)
        if self.rng.random() < 0.15:
            self.world.after(self.rng.uniform(0, self.rng.choice((0.01, 0.7))), attempt.hang_up)

    def _taken(self, take: Operation) -> None:
        if take.result is None:
            self.finished()
        elif self.rng.random() < 0.1:
            name, job = take.key, take.result
            ask = Ask("POST", f"/v1/queues/{name}/cancel?id={job['id']}", {})
            self._ask("cancel_job", name, job["value"], ask, lambda _: self._work(name, job["token"]))
        else:
            self._work(take.key, take.result["token"])

    def _turn(self, name: str, tokens: list[str], count: int) -> None:
        def done(turn: Operation) -> None:
            if turn.result and (jobs := turn.result["jobs"]):
                self._turn(name, [job["token"] for job in jobs], self.rng.randrange(count))
            else:
                self.finished()

        body = {"ack": tokens, "take": count, "ttl": TTL_S, "wait": 0 if tokens else 0.3}
        attempt = self._ask(
            "turn", name, body, Ask("POST", f"/v1/queues/{name}/turn", {}, encode(body)), done
        )
        if self.rng.random() < 0.15:
            self.world.after(self.rng.uniform(0, 0.01), attempt.hang_up)

    def _work(self, name: str, token: str) -> None:
        kind = self.rng.choices((*_ACTIONS, ""), (2, 7, 1, 1))[0]
        if not kind:
            self.finished()
            return

        def done(operation: Operation) -> None:
            if kind == "keep_job" and operation.result:
                self.world.after(self.rng.uniform(0, 1.2 * TTL_S), self._work, name, token)
            else:
                self.finished()

        method, action = _ACTIONS[kind]
        self._ask(kind, name, token, Ask(method, f"/v1/queues/{name}/{token}/{action}", {}), done)

    def _ask(
        self, kind: str, name: str, argument: Any, ask: Ask, then: Callable[[Operation], None]
    ) -> Attempt:
        operation = self.own.invoke(self.number, kind, name, argument, self.world.now)

        def done(outcome: Outcome, response: Response | None) -> None:
            result = None
            if response is not None:
                assert response.status in (200, 201, 204, 404), response
                if kind in _ACTIONS:
                    result = response.status == 200
                elif response.status == 404:
                    outcome = "conflict"
                elif response.status != 204:
                    result = _result_of(kind, response)
            self.own.complete(operation, outcome, self.world.now, result)
            then(operation)

        attempt = Attempt(self, ask, done)
        attempt.send()
        return attempt

    def check(self) -> list[str]:
        operations = [operation for client in self.crowd for operation in client.own.operations]
        for name in self.names if self.crowd else ():
            keys = Layout(name.encode())
            shard = self.cluster.shard_of(keys.summary.decode())
            if (leader := self.cluster.leader_of(shard)) is not None:
                scan = Scan(keys.item(0), keys.item(1 << 62), {})
                rows = leader.node.host.replicas[shard].machine.query(scan).rows
                values = [(row.value or b"").decode() for row in rows]
                operations.append(Operation(self.number, "jobs_left", name, outcome="ok", result=values))
        # After a clock jump, a hold may rightly end sooner than its client measures.
        return check_jobs(operations, is_timed=not self.cluster.counts.get("clock_jumps"))


def _result_of(kind: str, response: Response) -> Any:
    body = parse(response.body)
    match kind:
        case "enqueue":
            return body["id"]
        case "enqueue_many":
            return [each["id"] for each in body["results"]]
        case "cancel_job":
            return body["cancelled"]
    return body | {"is_replayed": "Idempotency-Replayed" in response.headers}
