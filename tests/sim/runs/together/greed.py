"""A caller that takes all watches of a node, and starts more scans than may run at once."""

from unittest.mock import patch

from kvstore.base.http.messages import Request, Response
from kvstore.service.keys.scans import RUNNING_MAX
from tests.sim.runs.together.part import Part
from tests.sim.world.cluster import Process

GREEDY = "10.0.1.1"
WATCHERS_MAX = 64
SCAN = "/v1/kv?prefix=cold&limit=1&keys_only=true"
FRESHNESS = ("", "&consistency=stale", "&consistency=stale&max_staleness=1")


class Greed(Part):
    share = 0.15

    def run(self) -> None:
        watches: dict[Process, list[Request]] = {}
        while self.site.goes_on(self.rng.uniform(1, 8)):
            if process := self.cluster.processes.get(self.site.some_node()):
                self.is_busy = True
                self._send(process, GREEDY, SCAN + self.rng.choice(FRESHNESS), RUNNING_MAX + 8)
                self._leak_watches(process, watches.setdefault(process, []))
                self.is_busy = False

    def _leak_watches(self, process: Process, requests: list[Request]) -> None:
        self._hang_up(process, requests)  # Some waited for a leader, and opened after the limit was lifted.
        with patch.object(process.node.keys.watches, "watchers_max", WATCHERS_MAX):
            requests += self._send(process, GREEDY, "/v1/watch?key=k0", WATCHERS_MAX + 8)
            self.site.goes_on(1.0)
            # A caller of an earlier round may still hold its watch.
            self.cluster.count("leaks")
            requests += self._send(process, f"10.0.2.{self.cluster.counts['leaks']}", "/v1/watch?key=k0", 1)
            self.site.goes_on(1.0)
        self._hang_up(process, requests)

    def _hang_up(self, process: Process, requests: list[Request]) -> None:
        for each in requests:
            if each.on_gone is not None:
                process.runtime.call_soon(each.on_gone)

    def _send(self, process: Process, source: str, target: str, count: int) -> list[Request]:
        def check(response: Response | None) -> None:
            if response is not None and source != GREEDY and b"watches are open" in response.body:
                self.harm.fail("a caller without watches is locked out")

        sent = (
            self.cluster.request(process.name, "GET", target, {}, b"", check, source) for _ in range(count)
        )
        return [each for each in sent if each is not None]

    def finish(self) -> None:
        for name in sorted(self.cluster.processes):
            for freshness in FRESHNESS:
                if not self.site.ask("GET", SCAN + freshness, via=name):
                    self.harm.fail(f"a line of scans stands still at {name}")
