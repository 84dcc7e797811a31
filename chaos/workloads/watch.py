"""Watches of all written keys, which are interrupted and resumed at other nodes."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from chaos.callers import Caller
from chaos.checkers.watches import GAP, check_watches
from chaos.etcd_caller import EtcdCaller
from chaos.etcd_requests import WatchTracker
from chaos.exchange import Lost, NotSent
from chaos.history import Operation
from chaos.workloads.base import FinalRead, IsOver, Workload

WATCHERS_EVERY = 3
"""One client in this many watches, the others write."""
OPEN_S = 8.0
SILENCE_S = 25.0
CATCH_UP_S = 30.0
QUIET_S = 2.0
"""A watcher counts as caught up after this long without an event."""


class Watch(Workload):
    """Puts and deletes, and watchers that miss, repeat and reorder none of them."""

    name = "watch"

    def __init__(self) -> None:
        super().__init__()
        self._watchers: dict[int, _Watcher] = {}

    async def client(self, caller: Caller, is_over: IsOver, think_s: float) -> None:
        if caller.number % WATCHERS_EVERY:
            await super().client(caller, is_over, think_s)
            return
        kind = _EtcdWatcher if isinstance(caller, EtcdCaller) else _Watcher
        watcher = self._watchers[caller.number] = kind(f"{self.name}-")
        while not is_over():
            await watcher.read(caller, caller.rng.uniform(0.0, 8.0), is_over)
            await asyncio.sleep(caller.rng.uniform(0.0, 0.3))

    async def step(self, caller: Caller) -> None:
        key, draw = self.keys.draw(caller), caller.rng.random()
        if draw < 0.75:
            await caller.put(key, self.keys.value())
        elif draw < 0.9:
            await caller.delete(key)
        else:
            await caller.get(key)

    def final_reads(self) -> list[FinalRead]:
        return [*super().final_reads(), *(self._catch_up(number) for number in self._watchers)]

    def _catch_up(self, number: int) -> FinalRead:
        async def read(caller: Caller) -> None:
            watcher = self._watchers[number]
            held = await caller.scan(watcher.prefix, self.keys.all())
            if held.outcome == "ok":
                items = held.result["items"]
                await watcher.finish(caller, number, {key: item["revision"] for key, item in items.items()})

        return read

    def check(self, history: Sequence[Operation]) -> list[str]:
        streams = [each for each in history if each.kind == "watch" and each.result]
        return check_watches(history) + [wrong for each in streams for wrong in each.result.get("wrong", ())]


class _Watcher:
    """The state of one watcher across all its streams."""

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.position: str | None = None
        self._last: dict[str, int] = {}
        self._last_event_at = 0.0
        self._is_live = False

    async def read(self, caller: Caller, duration_s: float, is_over: IsOver) -> None:
        """Read one stream, until it ends or `duration_s` have passed."""
        operation = caller.begin("watch", self.prefix, {"from": self.position})
        loop = asyncio.get_running_loop()
        result: dict[str, Any] = {"events": [], "begun": None}
        until = loop.time() + duration_s
        await self._stream(caller, result, lambda: is_over() or loop.time() > until)
        caller.complete(operation, "ok", result)

    async def finish(self, caller: Caller, number: int, held: dict[str, int]) -> None:
        """Keep reading until the watcher has reached the final revision of each key in `held`."""
        operation = caller.begin("watch", self.prefix, {"from": self.position, "is_final": True}, number)
        loop = asyncio.get_running_loop()
        result: dict[str, Any] = {"events": [], "begun": None, "held": held}
        until = loop.time() + CATCH_UP_S
        self._last_event_at = loop.time()

        def is_done() -> bool:
            has_all = all(self._last.get(key, revision) >= revision for key, revision in held.items())
            is_quiet = self._is_live and loop.time() - self._last_event_at > QUIET_S
            return loop.time() > until or (has_all and is_quiet)

        while not is_done():
            await self._stream(caller, result, is_done)
        caller.complete(operation, "ok" if loop.time() <= until else "unknown", result)

    async def _stream(self, caller: Caller, result: dict[str, Any], is_over: IsOver) -> None:
        node = caller.choose_node()
        connection = caller.connect(node)
        target, body = self._request()
        heard_at = asyncio.get_running_loop().time()
        self._is_live = False
        try:
            async for line in connection.lines(target, OPEN_S, 0.5, body):
                if line is not None:
                    heard_at = self._last_event_at = asyncio.get_running_loop().time()
                    self._is_live = True
                    if not self._take(json.loads(line), result):
                        return
                if is_over() or asyncio.get_running_loop().time() - heard_at > SILENCE_S:
                    return
        except NotSent, Lost:
            await asyncio.sleep(0.05)
        finally:
            connection.close()

    def _request(self) -> tuple[str, str]:
        """The target and the body."""
        target = f"/v1/watch?prefix={quote(self.prefix)}"
        return target if self.position is None else f"{target}&from={self.position}", ""

    def _take(self, line: dict[str, Any], result: dict[str, Any]) -> bool:
        """Returns whether the stream goes on."""
        kind = line["type"]
        if kind == "start" and self.position is None:
            result["begun"] = asyncio.get_running_loop().time()
        elif kind == "compacted":
            result["events"].append([GAP])
        elif kind in ("put", "delete", "expire"):
            fields = [line.get(name) for name in ("key", "value", "revision", "version", "create_revision")]
            result["events"].append([kind, *fields])
            self._last[line["key"]] = line["revision"]
        self.position = line.get("pos", self.position)
        return True


class _EtcdWatcher(_Watcher):
    def __init__(self, prefix: str) -> None:
        super().__init__(prefix)
        self._tracker = WatchTracker(prefix)

    def _request(self) -> tuple[str, str]:
        return "/v3/watch", json.dumps(self._tracker.request())

    def _take(self, line: dict[str, Any], result: dict[str, Any]) -> bool:
        if "result" not in line:
            return False
        tracker = self._tracker
        events = tracker.take(line["result"])
        result["events"] += events
        self._last |= {event[1]: event[3] for event in events if event[0] != GAP}
        if tracker.wrong:
            result.setdefault("wrong", []).append(tracker.wrong.pop())
        if tracker.next_revision:
            if self.position is None:
                result["begun"] = asyncio.get_running_loop().time()
            self.position = str(tracker.next_revision)
        return not line["result"].get("canceled")
