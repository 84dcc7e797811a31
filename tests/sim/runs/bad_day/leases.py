"""A second client grants leases, attaches a key to each, and revokes some.

After a recovery no key may outlive its lease, and a lease that was granted since must still have its key.
"""

from collections.abc import Callable
from itertools import count
from random import Random
from typing import TYPE_CHECKING

import msgspec

from kvstore.base.http.messages import Response

if TYPE_CHECKING:
    from tests.sim.runs.bad_day.scenario import BadDay

PREFIX = "leased/"
GAP_S = 0.5


class Leases:
    def __init__(self, day: BadDay) -> None:
        self._day = day
        self._rng = Random(f"{day.seed}/lease calls")
        self._ids = (f"lease{number}" for number in count())
        self._kept: set[str] = set()
        """The leases that were granted since the last recovery, and have a key that nobody deletes."""

    def start(self) -> None:
        self._day.world.after(self._rng.uniform(0, 2 * GAP_S), self.start)
        lease, kept = next(self._ids), self._kept
        is_kept = self._rng.random() < 0.5

        def on_attached() -> None:
            if is_kept:
                kept.add(lease)
            else:
                self._day.world.after(self._rng.uniform(0, 3), self._send, "DELETE", f"/v1/leases/{lease}")

        def on_granted() -> None:
            self._send("PUT", f"/v1/kv/{PREFIX}{lease}?lease={lease}", b"1", on_attached)

        self._send("POST", "/v1/leases", msgspec.json.encode({"id": lease, "ttl": "1h"}), on_granted)

    def forget_earlier(self) -> None:
        """A recovery may lose what was acknowledged before it."""
        self._kept = set()

    def check(self) -> None:
        day = self._day
        day.sleep(5.0)
        present = self._present()
        for lease in sorted(self._kept - present):
            day.failures.append(f"the key of the living {lease} is gone")
        for lease in sorted(present):
            if day.ask(day.someone(), "DELETE", f"/v1/leases/{lease}")[0] == 404:
                day.failures.append(f"a key has outlived {lease}")
        if left := self._present():
            day.failures.append(f"revokes have left the keys of {sorted(left)}")
        day.cluster.count("leases are checked after a recovery")

    def _present(self) -> set[str]:
        _, listed = self._day.ask(self._day.someone(), "GET", f"/v1/kv?prefix={PREFIX}&limit=10000")
        return {item["key"].removeprefix(PREFIX) for item in listed["items"]}

    def _send(self, method: str, target: str, body: bytes = b"", then: Callable[[], object] = list) -> None:
        def answered(response: Response | None) -> None:
            if response is not None and response.status == 201:
                then()

        cluster, headers = self._day.cluster, {"Content-Type": "application/json", "KV-Timeout": "1s"}
        if cluster.processes and not self._day.is_calm:
            name = self._rng.choice(sorted(cluster.processes))
            cluster.request(name, method, target, headers, body, answered)
