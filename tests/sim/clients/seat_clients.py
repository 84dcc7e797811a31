"""The real client's ranges. A hall has room for a few bookings, each a new key. Whoever books has counted
the hall, so one booking too many is write skew. Bookings leave by deletes, prefix deletes, TTLs and leases.

Below feature level 10 the calls are refused.
"""

from collections.abc import Sequence
from contextlib import suppress
from random import Random

from kvstore.client import api_calls, op, when_range
from kvstore.client.blocking.txn import Transaction
from kvstore.client.transactions import commit
from kvstore.errors import Unsupported
from tests.sim.clients.caller import Caller
from tests.sim.clients.real_clients import RealClient, Step
from tests.sim.world.cluster import SimCluster

ROOM = 2
CLIENT_COUNT = 4
TTLS_S = (0.1, 0.15, 1.0)


def seat_clients(cluster: SimCluster, first_number: int, rng: Random) -> list[Caller]:
    hall = rng.choice(("seat/", "seat/", "seat/", "seat/{hall}/"))
    clients = [
        SeatClient(cluster, first_number + each, Random(rng.random()), hall) for each in range(CLIENT_COUNT)
    ]
    clients[0].crowd = clients
    return [*clients]


class SeatClient(RealClient):
    rest_s = (1.0, 3.0)

    def __init__(self, cluster: SimCluster, number: int, rng: Random, hall: str) -> None:
        super().__init__(cluster, number, rng)
        self.hall = hall

    def draw_steps(self) -> Sequence[Step]:
        book, leave = SeatClient._book, self.rng.choice((SeatClient._cancel, SeatClient._clear))
        return self.rng.choice(
            (
                (book, book, book, leave),
                (book, SeatClient._book_blindly, leave, SeatClient._audit),
                (SeatClient._book_with_lease, SeatClient._book_blindly, book, leave),
                (book, SeatClient._move, SeatClient._move, SeatClient._audit),
            )
        )

    def _book(self, lease: str | None = None) -> None:
        def book(txn: Transaction) -> None:
            if self._look(txn) < ROOM:
                ttl = None if lease or self.rng.random() < 0.5 else self.rng.choice(TTLS_S)
                txn.put(self._seat(), "", ttl=ttl, lease=lease)

        with suppress(Unsupported):
            self.driver.transact(book)

    def _book_blindly(self) -> None:
        has_room = when_range(prefix=self.hall).count.lt(ROOM)
        with suppress(Unsupported):
            self.driver.call(commit([has_room], [op.put(self._seat(), "")], []), None)

    def _book_with_lease(self) -> None:
        lease = self.driver.call(api_calls.fetch("POST", "/v1/leases", {"ttl": "3s"}, once=True), None)[
            "lease"
        ]
        self._book(lease)
        self.driver.call(api_calls.fetch("DELETE", f"/v1/leases/{lease}", once=True), None)

    def _cancel(self) -> None:
        self._take_first(moves=False)

    def _move(self) -> None:
        self._take_first(moves=True)

    def _take_first(self, *, moves: bool) -> None:
        def take(txn: Transaction) -> None:
            for item in txn.scan(prefix=self.hall, limit=1, reverse=self.rng.random() < 0.5):
                txn.delete(item.key)
                if moves:
                    txn.put(self._seat(), "")

        with suppress(Unsupported):
            self.driver.transact(take)

    def _clear(self) -> None:
        self.driver.call(api_calls.delete_range(self.hall), None)

    def _audit(self) -> None:
        def audit(txn: Transaction) -> None:
            if (first := self._look(txn)) != (second := self._look(txn)):
                self._wrong.append(f"a phantom: a function sees {first} bookings, and then {second}")

        page = api_calls.scan_page(api_calls.Range(self.hall.encode()), None, 100)
        self._check_room("a scan", len(self.driver.call(page, None).items))
        with suppress(Unsupported):
            self.driver.transact(audit)

    def _look(self, txn: Transaction) -> int:
        count = txn.count(prefix=self.hall) if self.rng.random() < 0.5 else len(txn.scan(prefix=self.hall))
        self._check_room("a function", count)
        return count

    def _check_room(self, who: str, count: int) -> None:
        if count > ROOM:
            self._wrong.append(f"write skew: {who} sees {count} bookings in a hall for {ROOM}")

    def _seat(self) -> str:
        return f"{self.hall}{self.rng.randrange(100):02}-{self._mark()}"
