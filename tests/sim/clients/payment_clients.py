"""Orders that are stored with their jobs, and payments that are stored with their acknowledgements.

Whatever fails, what was ordered has either been paid, once, or is still in the queue.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from chaos.history import Outcome
from kvstore.base.http.messages import Response
from kvstore.store.kv.queries import Scan
from kvstore.store.queues.layout import Layout
from tests.sim.clients.caller import Ask, Attempt, Caller, parse

QUEUE = "payments"
PATH = f"/v1/queues/{QUEUE}"
TTL_S = 1.0
ORDERED, PAID = ([f"{kind}/{number}" for number in range(3)] for kind in ("ordered", "paid"))


class PaymentClient(Caller):
    def ask_next(self) -> None:
        self.late_share = 0.1
        self.rng.choices((self._order, self._take, self._retry), (6, 13, 1))[0]()

    def _order(self) -> None:
        amounts = [self.rng.randrange(1, 10**6) for _ in range(self.rng.choice((1, 1, 3)))]
        jobs = [
            {"op": "enqueue", "queue": QUEUE, "value": str(each), "delay": self.rng.choice((0, 0, 0.5))}
            for each in amounts
        ]
        self._transact(ORDERED, sum(amounts), *jobs)

    def _take(self) -> None:
        self._post(
            f"{PATH}/take?ttl={TTL_S}&wait={self.rng.choice((0, 0.3))}&max_deliveries=3", then=self._work
        )

    def _retry(self) -> None:
        self._post(f"{PATH}/retry")

    def _work(self, job: Any) -> None:
        """Some workers fail, some die, and some finish just when their holds or time limits end."""
        draw, ack = self.rng.random(), {"op": "ack", "queue": QUEUE, "token": job["token"]}
        if draw < 0.15:
            self._post(f"{PATH}/{job['token']}/release?error=failed")
        elif draw < 0.25:
            self.finished()
        elif draw > 0.9:
            release = (
                self.node(),
                "POST",
                f"{PATH}/{job['token']}/release?error=late",
                {},
                b"",
                lambda _: None,
            )
            self.world.after(self.rng.uniform(0, 0.01), self.cluster.request, *release)
            self._transact(PAID, int(job["value"]), ack)
        else:
            work_s = self.rng.uniform(0.95, 1.1) * TTL_S if draw < 0.45 else 0.0
            self.world.after(work_s, self._transact, PAID, int(job["value"]), ack)

    def _transact(self, balances: list[str], amount: int, *ops: dict[str, Any]) -> None:
        add = {"op": "incr", "key": self.rng.choice(balances), "by": amount}
        self._post("/v1/txn", msgspec.json.encode({"then": [add, *ops]}))

    def _post(self, target: str, body: bytes = b"", then: Callable[[Any], None] | None = None) -> None:
        def done(_: Outcome, response: Response | None) -> None:
            assert response is None or response.status in (200, 204, 404, 409), response
            if then is not None and response is not None and response.status == 200:
                then(parse(response.body))
            else:
                self.finished()

        Attempt(self, Ask("POST", target, {}, body), done).send()

    def totals(self) -> tuple[int, int, int]:
        """What is ordered, paid and left in the queue."""
        ordered, paid = (sum(self._sum_under(key.encode()) for key in keys) for keys in (ORDERED, PAID))
        return ordered, paid, self._sum_under(Layout(QUEUE.encode()).items)

    def _sum_under(self, prefix: bytes) -> int:
        shard = self.cluster.shard_of(prefix.decode())
        machine = self.cluster.leader_of(shard).node.host.replicas[shard].machine
        page = machine.query(Scan(prefix, prefix + b"\xff", {}))
        return sum(int(row.value) for row in page.rows)

    def check(self) -> list[str]:
        if not self.cluster.has_all_leaders():
            return []
        ordered, paid, left = self.totals()
        return [] if ordered == paid + left else [f"{ordered} was ordered, {paid} is paid and {left} is left"]
