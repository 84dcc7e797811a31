"""A standby cluster in the simulator, fed by hand or by a mirror of a second simulated cluster."""

from collections import deque
from collections.abc import Iterable
from random import Random
from typing import Any

import msgspec

from kvstore.backup_format.changes import Cut, Item, Keys, Leases, Position, Records, ShardPosition
from kvstore.backup_format.mirror import Feeder, Step, position_of
from kvstore.base.http.messages import Response
from kvstore.service.backup.promotion_check import WAITS_MS, PromotionCheck
from kvstore.types import NodeId
from tests.sim.clients.stream_clients import ChangeReader, Copy, full_backup
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.stages.script import N1, Pending, Script

PACKED = {"Accept": "application/msgpack", "Content-Type": "application/msgpack"}
SOURCE_ID = "5" * 32
SOURCE_CLOCK_MS = 1_000_000
STEP_TIMEOUT_S = 6.0
CHECKED = PromotionCheck(1 << 62, 0, WAITS_MS[0]).text()
"""With this `after`, a promotion begins at once, as if it had seen that no cuts arrive."""


def content_of(response: Response) -> Any:
    is_packed = "msgpack" in response.headers["Content-Type"]
    return (msgspec.msgpack if is_packed else msgspec.json).decode(response.body)


def keys(*rows: list[Any] | tuple[str, str | None]) -> Keys:
    """An item from whole rows, or from pairs of key and value."""
    return Keys(0, SOURCE_CLOCK_MS, [row if isinstance(row, list) else _row(*row) for row in rows])


def _row(key: str, value: str | None) -> list[Any]:
    return [key.encode(), None] if value is None else [key.encode(), value.encode(), None, None, None]


def cut(number: int, revision: int = 100) -> Cut:
    time_ms = 1_800_000_000_000 + number
    return Cut(time_ms, time_ms, Position(SOURCE_ID, (ShardPosition(0, revision, SOURCE_CLOCK_MS),)))


def age_of(response: Response) -> float:
    return float(response.head.partition(b"KV-Staleness: ")[2].partition(b"\r")[0])


class Standby(RedisScript):
    """A cluster that the test feeds with items of its own making."""

    feeder: Feeder
    asks_for_stale = True
    """Whether requests do so while their node is a standby."""

    def wants_stale(self, name: NodeId = N1) -> bool:
        process = self.cluster.processes.get(name)
        return self.asks_for_stale and bool(process and process.api.service.backend.may_be_standby())

    def send(
        self, name: NodeId, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> Pending:
        stale = {"KV-Stale": "1"} if self.wants_stale(name) else {}
        return super().send(name, method, target, body, stale | (headers or {}))

    def begin_step(self, step: Step, at: NodeId = N1) -> Pending:
        return self.send(at, "POST", "/v1/mirror", msgspec.msgpack.encode(step), PACKED)

    def step(self, step: Step) -> Any:
        """Returns the answer, or the problem."""
        while True:
            answer = content_of(self.ask(N1, "POST", "/v1/mirror", msgspec.msgpack.encode(step), PACKED))
            if answer.get("done", True):
                return answer

    def claim(self, mirror: str = "one", source_id: str = SOURCE_ID, *, is_full: bool | None = None) -> Any:
        answer = self.step({"step": "claim", "source_id": source_id, "source": "paris", "mirror": mirror})
        if "epoch" in answer:
            is_full = "position" not in answer if is_full is None else is_full
            self.feeder = Feeder(answer["id"], answer["epoch"], is_full=is_full)
        return answer

    def steps(self, *items: Item) -> list[Step]:
        return [step for item in items for step in self.feeder.steps(item)]

    def feed(self, *items: Item) -> None:
        for step in self.steps(*items):
            assert (answer := self.step(step)) == {"done": True}, answer

    def stage(self, *items: Item) -> Step:
        """Sends the rows of a cut, and returns the step that would commit it."""
        *earlier, last = self.steps(*items)
        for step in (*earlier, {**last, "cut": None}):
            assert (answer := self.step(step)) == {"done": True}, answer
        return {**last, "rows": []}

    def promote(self) -> Any:
        answer = {"after": CHECKED}
        while not answer.get("done", "code" in answer):
            answer = self.json("POST", f"/v1/cluster/promote?after={answer['after']}")
        return answer

    def json(self, method: str, target: str, content: object = None) -> Any:
        body = b"" if content is None else msgspec.json.encode(content)
        return content_of(self.ask(N1, method, target, body, {"Content-Type": "application/json"}))

    def listed(self) -> dict[str, str]:
        """Also of a site that a switchover has replaced."""
        page = content_of(self.ask(N1, "GET", "/v1/kv?limit=1000", b"", {"KV-Stale": "1"}))
        assert page["next"] is None, "the test has too many keys"
        return {item["key"]: item["value"] for item in page["items"]}


class Mirror:
    """Does what `kvctl mirror` does, between two worlds. `poll` must be called while both run.

    It also sends old steps again, like a network that delays copies of them."""

    def __init__(self, source: Script, standby: Standby, rng: Random) -> None:
        self._source, self._standby, self._rng = source, standby, rng
        self._reader: ChangeReader | None = None
        self._queue: deque[Step] = deque()
        self._pending: Pending | None = None
        self._sent: list[Step] = []
        self._run_count = 0
        self.cuts: dict[int, Cut] = {}
        """By the time that the standby knows them by."""
        self.is_refused = False

    def restart(self) -> None:
        """As after a crash: nothing is left but the requests under way."""
        self.kill()
        self._run_count += 1
        source_id = self._source.process(min(self._source.cluster.processes)).node.boot.identity.cluster_id
        self._claim = {"step": "claim", "source_id": source_id.hex(), "source": "paris"}
        self._claim["mirror"] = f"run {self._run_count}"
        self._queue.append(self._claim)

    def kill(self) -> None:
        if self._reader is not None:
            self._reader.kill()
        self._queue.clear()
        self._pending = None

    def poll(self) -> None:
        if self._sent and self._rng.random() < 0.03:
            self._send(self._rng.choice(self._sent[-20:]))
        if self._pending is None:
            self._pending = self._send(self._queue[0]) if self._queue else None
            self._sent_at = self._standby.world.now
        elif self._pending.is_done or self._standby.world.now > self._sent_at + STEP_TIMEOUT_S:
            response, self._pending = self._pending.response, None
            self._on_answer({} if response is None else content_of(response))

    def _send(self, step: Step) -> Pending:
        self._sent.append(step)
        return self._standby.begin_step(step, self._rng.choice(sorted(self._standby.cluster.processes)))

    def _on_answer(self, answer: dict[str, Any]) -> None:
        assert answer.get("status", 503) in (409, 503, 504), answer
        if answer.get("reason") in ("promoted", "superseded"):
            self.kill()
            self.is_refused = answer["reason"] == "promoted"
            self._queue.extend(() if self.is_refused else (self._claim,))
        elif answer.get("done") and self._queue.popleft() is self._claim:
            self._follow(answer)

    def _follow(self, claimed: dict[str, Any]) -> None:
        feeder = Feeder(claimed["id"], claimed["epoch"], is_full="position" not in claimed)

        def take(items: Iterable[Item]) -> None:
            for item in items:
                self._queue.extend(feeder.steps(item))
                if isinstance(item, Cut):
                    self.cuts[item.begun_ms] = item

        if "position" in claimed:
            position = position_of(claimed["position"])
        else:
            begun_ms = int(self._source.world.now * 1000)
            position, copy = full_backup(self._source)
            take((Leases([*copy.leases.values()]), Records(copy.records), Keys(0, 0, [*copy.rows.values()])))
            take((Cut(begun_ms, int(self._source.world.now * 1000) + 1, position),))
        self._reader = ChangeReader(
            self._source, position, Copy(), on_item=lambda item: take((item,))
        ).restart()
