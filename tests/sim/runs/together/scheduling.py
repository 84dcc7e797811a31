"""Three workers keep a schedule of one second. No slot is put twice, and none is in no job."""

from typing import Any

from chaos.checkers.schedules import check_schedules
from chaos.history import History
from tests.sim.runs.together.part import Part
from tests.sim.world.world import EPOCH_S

QUEUE = "periodic"
TICK = {"every": "1s", "value": "{first_slot} {slot}"}


class Scheduling(Part):
    begins = (0.0, 0.25)

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._history = History()

    def run(self) -> None:
        for _ in range(2):
            self.site.program.spawn(self._declare)
        self._declare()

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("periodic jobs", 0))

    def _declare(self) -> None:
        world, pause_s = self.world, 0.0
        while self.site.goes_on(pause_s):
            operation = self._history.invoke(0, "declare", QUEUE, EPOCH_S + world.now, world.now)
            answer = self.site.json("PUT", f"/v1/schedules/{QUEUE}/tick", TICK)
            pause_s = max(0, answer.get("due_in_ms", 500)) / 1000
            if answer:
                self._history.complete(operation, "ok", world.now, answer)
            if answer.get("id"):
                self.cluster.count("periodic jobs")

    def finish(self) -> None:
        cursor: str | None = ""
        while cursor is not None:
            operation = self._history.invoke(0, "periodic_jobs", QUEUE, None, self.world.now)
            if page := self.site.json("GET", f"/v1/queues/{QUEUE}/waiting{cursor}"):
                self._history.complete(operation, "ok", self.world.now, page)
                cursor = page["next"] and f"?cursor={page['next']}"
        for violation in check_schedules(self._history.operations):
            self.harm.fail(violation)
