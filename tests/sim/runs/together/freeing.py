"""An administrator frees a lock, also under stale fences, while others take it, renew it and release it."""

from functools import partial
from typing import Any

from tests.sim.runs.together.holding import TTL_S
from tests.sim.runs.together.part import Part
from tests.sim.world.threads import Future, sleep

PATH = "/v1/locks/freed"
CLAIM = {"ttl": TTL_S, "wait": "1s"}


class Freeing(Part):
    begins = (0.0, 0.25)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._claim = CLAIM | {"permits": self.rng.choice((1, 1, 2))}
        self._aimed_at: set[int] = set()
        """The fences that the administrator has sent."""
        self._ended: list[int] = []
        """Those whose freeing or release was acknowledged."""
        self._renewed_at: dict[int, float] = {}
        """By fence: when the last request was sent that has started its TTL."""

    def run(self) -> None:
        for _ in range(3):
            self.site.program.spawn(self._hold)
        while self.site.goes_on(self.rng.uniform(0, 3)):
            fences = self._ended[-3:] if self.rng.random() < 0.4 else self._fences()
            if fences:
                self._free(self.rng.choice(fences))

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("locks freed", 0))

    def _fences(self) -> list[int]:
        ended, shown = set(self._ended), self.site.json("GET", PATH)
        fences = [each["fence"] for each in shown.get("holders", [shown]) if each]
        if not ended.isdisjoint(fences):
            self.harm.fail(f"a holder is shown after its end: {fences}")
        return fences

    def _free(self, fence: int) -> None:
        self._aimed_at.add(fence)
        if self.site.ask("DELETE", f"{PATH}?fence={fence}"):
            self.cluster.count("locks freed")
            self._end(fence)

    def _end(self, fence: int) -> None:
        if fence in self._ended:
            self.harm.fail(f"the hold with fence {fence} has ended twice")
        self._ended.append(fence)

    def _hold(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 1)):
            sent_at = self.world.now
            if held := self.site.json("POST", PATH, self._claim):
                self._renewed_at[held["fence"]] = sent_at
                use = partial(self._use, held["fence"], f"{PATH}/{held['token']}")
                while use("PUT", "/keepalive") and self.site.goes_on(1.0) and self.rng.random() < 0.8:
                    pass
                if use("DELETE", ""):
                    self._end(held["fence"])

    def _use(self, fence: int, path: str, method: str, ending: str) -> bool:
        """Renews or releases a hold. Returns whether that has succeeded."""
        has_ended, sent_at = fence in self._ended, self.world.now
        response = self.site.response_to(method, path + ending)
        status = response and response.status
        if status == 200 and has_ended:
            self.harm.fail(f"the holder with fence {fence} is not told that it was freed")
        if status == 404 and fence not in self._aimed_at and self.world.now < self._renewed_at[fence] + TTL_S:
            self.harm.fail(f"the holder with fence {fence} has lost a lock that nobody freed")
        if status == 200:
            self._renewed_at[fence] = sent_at
        return status == 200

    def finish(self) -> None:
        path, granted = f"{PATH}-at-last", Future()
        fence = self.site.json("POST", path, CLAIM)["fence"]
        self.site.program.spawn(lambda: granted.settle(self.site.json("POST", path, CLAIM | {"wait": "2s"})))
        sleep(0.5)
        if not (self.site.ask("DELETE", f"{path}?fence={fence}") and granted.result()):
            self.harm.fail("a waiter does not get a lock that was freed")
