"""A change reader in the simulator, and the copy that its items make."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

import msgspec

from kvstore.backup_format.changes import (
    Cut,
    Item,
    Keys,
    Leases,
    Position,
    Records,
    ShardPosition,
    StreamLost,
)
from kvstore.backup_format.reader import Outcomes, Reader, Request, Steps, Wait
from kvstore.backup_format.rows import KeyRow
from kvstore.base.http.messages import Response
from kvstore.errors import BY_CODE, KvError, Unavailable
from kvstore.store.stream.rows import slot_of
from kvstore.types import NodeId
from tests.sim.stages.script import N1, Script

PACKED = {"Accept": "application/msgpack", "Content-Type": "application/json"}
ANSWER_S = 6.0
REPORT_S = 1.0


class Copy:
    """The rows of a full backup, with the items of the stream applied to them."""

    def __init__(self) -> None:
        self.rows: dict[bytes, list[Any]] = {}
        self.leases: dict[bytes, list[Any]] = {}
        self.records: list[Any] = []

    def apply(self, item: Item) -> None:
        if isinstance(item, Keys):
            slots = {slot_of(row[0], KeyRow(*row).revision, 3) for row in item.rows}
            assert len(slots) == len(item.rows), "a key occurs twice in one item"
            for row in item.rows:
                if row[1] is None:
                    self.rows.pop(row[0], None)
                else:
                    self.rows[row[0]] = row
        elif isinstance(item, Leases):
            kept = {} if item.is_reset else self.leases
            self.leases = {id_: row for id_, row in kept.items() if id_ not in item.ended}
            self.leases |= {row[0]: row for row in item.rows}
        elif isinstance(item, Records):
            self.records = item.rows

    def copy(self) -> Copy:
        other = Copy()
        other.rows, other.leases, other.records = dict(self.rows), dict(self.leases), self.records
        return other


def full_backup(script: Script, at: NodeId = N1) -> tuple[Position, Copy]:
    """Takes a backup as `kvctl backup create` does."""

    def ask(method: str, target: str) -> Any:
        response = script.ask(at, method, target, b"", PACKED)
        assert response.status == 200, response
        return msgspec.msgpack.decode(response.body)

    copy, shards = Copy(), ask("POST", "/v1/backup?format=3&id=b")["shards"]
    for each in ask("GET", "/v1/leases")["leases"]:
        row = [each["lease"].encode(), each["ttl_ms"], *([each["owner"].encode()] if "owner" in each else [])]
        copy.leases[row[0]] = row
    copy.records = ask("GET", "/v1/backup/meta")["items"]
    for shard in shards:
        page = ask("GET", f"/v1/backup/{shard['id']}?revision={shard['revision']}&format=3")
        assert page["next"] is None, "the test has too many keys"
        copy.rows |= {row[0]: row for row in page["items"]}
        ask("DELETE", f"/v1/backup/{shard['id']}/keepalive?id=b")
    positions = tuple(
        ShardPosition(each["id"], each["revision"], each["clock_ms"], timeline=each["timeline"])
        for each in shards
    )
    return Position(script.process(at).node.boot.identity.cluster_id.hex(), positions), copy


class ChangeReader:
    """Drives a `Reader`, with each request at a random node but the last that failed, in simulated time.

    `on_item` gets every item. `cuts` has the copy at each cut, and `restart` resumes from the last one."""

    def __init__(
        self,
        script: Script,
        position: Position,
        copy: Copy,
        *,
        name: str = "reader",
        on_item: Callable[[Item], None] = lambda item: None,
    ) -> None:
        self.script = script
        self.name = name
        self.on_item = on_item
        self.cuts: list[tuple[Cut, Copy]] = []
        self.items: list[Item] = []
        self.lost: StreamLost | None = None
        self._stored = position, copy
        self._rng = Random(7)
        self._failed_at: NodeId | None = None
        self._reader: Reader | None = None

    def restart(self, *, reads: bool = True) -> ChangeReader:
        """Without `reads` it only keeps its pins, as while the full backup is copied."""
        position, stored = self._stored
        self._copy = stored.copy()
        reader = self._reader = Reader(self.name, position, lambda: self.script.world.now)
        self._report(reader)
        if reads:
            self.read()
        return self

    def read(self) -> None:
        assert self._reader is not None
        self._step(self._reader, self._reader.steps(), None)

    def kill(self) -> None:
        self._reader = None

    def caught_up(self, limit_s: float = 20.0) -> Copy:
        """Runs until a cut has everything that was acknowledged by now, and returns the copy at that cut."""
        now_ms = self.script.world.now * 1000

        def is_there() -> bool:
            return bool(self.lost or (self.cuts and self.cuts[-1][0].begun_ms >= now_ms))

        self.script.run_until(is_there, limit_s, "the change reader has a new cut")
        if self.lost is not None:
            raise self.lost
        return self.cuts[-1][1]

    def _report(self, reader: Reader) -> None:
        if reader is self._reader:
            self._step(reader, reader.report(), None)
            self.script.world.after(REPORT_S, self._report, reader)

    def _step(self, reader: Reader, steps: Steps[None], answer: Outcomes | None) -> None:
        while reader is self._reader:
            try:
                step, answer = steps.send(answer), None
            except StopIteration:
                return
            except StreamLost as error:
                self.lost, self._reader = error, None
                return
            if isinstance(step, list):
                self._send_all(step, partial(self._step, reader, steps))
                return
            if isinstance(step, Wait):
                self.script.world.after(step.seconds, self._step, reader, steps, None)
                return
            self._take(reader, step)

    def _take(self, reader: Reader, item: Item) -> None:
        self._copy.apply(item)
        self.items.append(item)
        if isinstance(item, Cut):
            self._stored = item.position, self._copy.copy()
            self.cuts.append((item, self._stored[1]))
            reader.confirm(item)
        self.on_item(item)

    def _send_all(self, requests: list[Request], done: Callable[[Outcomes], None]) -> None:
        outcomes: dict[Request, bytes | KvError] = {}

        def answered(request: Request, outcome: bytes | KvError) -> None:
            outcomes[request] = outcome
            if len(outcomes) == len(requests):
                done([outcomes[each] for each in requests])

        for request in requests:
            self._send(request, partial(answered, request))

    def _send(self, request: Request, done: Callable[[bytes | KvError], None]) -> None:
        waiting = [done]

        def answered(response: Response | None) -> None:
            if waiting:
                if response is None or response.status >= 500:
                    self._failed_at = at
                self.script.world.after(0, waiting.pop(), _outcome(response))

        at = self._rng.choice(sorted(self.script.cluster.processes.keys() - {self._failed_at}) or [N1])
        self.script.cluster.request(at, request.method, request.target, PACKED, request.body, answered)
        self.script.world.after(ANSWER_S, answered, None)


def _outcome(response: Response | None) -> bytes | KvError:
    if response is None:
        return Unavailable("the node does not answer")
    if response.status == 200:
        return bytes(response.body)
    problem = msgspec.json.decode(response.body)
    return BY_CODE[problem["code"]](problem.pop("detail"), **problem)
