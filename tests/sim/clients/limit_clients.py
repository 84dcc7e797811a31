"""Clients that check rate limits by user, by address, and by both at once, while the policies change."""

import json
from random import Random
from typing import Any

from chaos.checkers.limits import check_limits, result_of
from chaos.history import History, Operation, Outcome
from chaos.workloads.limit import WINDOWS, subjects_of
from kvstore.base.http.messages import Response
from tests.sim.clients.caller import Ask, Attempt, Caller, parse
from tests.sim.world.cluster import SimCluster

PERIOD = "3s"
RATES = (4, 8, 12)
_JSON = {"Content-Type": "application/json"}


class LimitClient(Caller):
    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.own = History()
        self.crowd: list[LimitClient] = []
        """All rate limit clients; set only in the client that checks their histories."""

    def ask_next(self) -> None:
        rng = self.rng
        draw = rng.random()
        if draw < 0.1:
            by, rate = rng.choice(("user", "ip")), rng.choice(RATES)
            algorithm = "fixed-window" if f"by-{by}" in WINDOWS else "sliding-log"
            document = {"by": by, "rate": rate, "period": PERIOD, "algorithm": algorithm}
            body = json.dumps(document).encode()
            ask = Ask("PUT", f"/v1/limits/policies/by-{by}", _JSON, body)
            Attempt(self, ask, lambda outcome, response: self.finished()).send()
            return
        who = {"user": rng.choice(("ann", "bob")), "ip": rng.choice(("10.0.0.1", "10.0.0.2", "10.0.0.3"))}
        if draw < 0.6:
            del who[rng.choice(("user", "ip"))]
        cost = rng.choice((1, 1, 2))
        argument = {"cost": cost, "subjects": subjects_of(who)}
        operation = self.own.invoke(self.number, "check", " ".join(who.values()), argument, self.world.now)

        def done(outcome: Outcome, response: Response | None) -> None:
            operation.argument["has_copies"] = attempt.number + attempt.copies > 1
            if not self.is_identified:
                operation.argument["undone"] = attempt.refusal_count
            self._record(operation, outcome, response)

        body = json.dumps({**who, "cost": cost}).encode()
        attempt = Attempt(self, Ask("POST", "/v1/limits/check", _JSON, body), done)
        attempt.send()

    def _record(self, operation: Operation, outcome: Outcome, response: Response | None) -> None:
        result: dict[str, Any] | None = None
        if response is not None:
            assert response.status == 200, response.body
            result = result_of(parse(response.body), WINDOWS)
            self.cluster.states["check admitted" if result["allowed"] else "check refused"] += 1
        self.own.complete(operation, outcome, self.world.now, result)
        self.finished()

    def check(self) -> list[str]:
        return check_limits(operation for client in self.crowd for operation in client.own.operations)
