"""Watch clients. They read slowly, hang up and resume at other nodes, and must still see every change.

The expected changes are copied from the replicas' change logs before compaction. Between any two positions
that a watcher received, it must get every matching change once and in order, except for ranges that were
reported as compacted.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache
from itertools import zip_longest
from random import Random
from typing import Any
from urllib.parse import parse_qs

from kvstore.base.encoding import api
from kvstore.base.http.messages import Request, Response
from kvstore.errors import Corrupt, KvError
from kvstore.node.watch.positions import At, before, behind, revision_of
from kvstore.placement.hashing import TOKEN_BITS, ShardMap
from kvstore.reserved import is_queue_bookkeeping
from kvstore.types import META_SHARD, ShardId
from tests.sim.clients.caller import Caller, parse
from tests.sim.world.cluster import Process, SimCluster
from tests.support.packed_queries import ask_packed

POLL_S = 0.05
NOTICE_S = 0.7
"""How long a client takes to notice that its node has died."""
SILENCE_S = 25.0
"""A watcher switches nodes after this long without a line. Progress lines come every 10 s."""
CATCH_UP_S = 4.0
"""How long a slow reader may take for the changes that a lagging replica gets at once, as from a snapshot."""
DELAY_S = (0.0002, 0.003)
TARGETS = ("", "", "prefix=k", "key=k0", "key=count-a")

type Change = tuple[At, str, str, str | None]
"""Position, event type, key, value."""


class Truth:
    """Every change of every shard, as the replicas have applied them."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self.changes: set[Change] = set()
        """A child has its parent's changes at the same positions, so each is here once."""
        self.compacted: Counter[ShardId] = Counter()
        self._newest: dict[ShardId, int] = {}
        self.missed: list[str] = []
        self.lagged_at = -math.inf
        """When a replica last lacked changes that another had applied."""
        self._is_started = False

    def start(self) -> None:
        if not self._is_started:
            self._is_started = True
            self._poll()

    def _poll(self) -> None:
        self.read_all()
        self._cluster.world.after(POLL_S, self._poll)

    def read_all(self) -> None:
        for process in self._cluster.processes.values():
            for replica in process.replicas():
                if replica.shard != META_SHARD:
                    self._read(replica.shard, replica.machine)

    def _read_up_to(self, shard: ShardId | None) -> int:
        if shard is None or shard in self._newest:
            return self._newest.get(shard, 0)
        return self._read_up_to(self._cluster.shard_map.parent_of(shard))

    def _read(self, shard: ShardId, machine: Any) -> None:
        self.compacted[shard] = max(self.compacted[shard], machine.compacted)
        if machine.seal is None and machine.revision < self._read_up_to(shard):
            self.lagged_at = self._cluster.world.now
        while machine.seal is None and (known := self._read_up_to(shard)) < machine.revision:
            try:
                events, following = ask_packed(machine, ["changes", known + 1, {}])
            except (KvError, Corrupt) as error:
                if known + 1 < machine.compacted:
                    self.missed.append(f"shard {shard}: {error}")
                return
            for revision, kind, key, item, _prev, place, _left in events:
                value = None if item is None else item[0].decode()
                name = ("put", "delete", "expire")[kind]
                self.changes.add((before(revision, place), name, key.decode(), value))
            self._newest[shard] = following - 1


class Link:
    """The connection of one watch. It is the node's `Sink` and `BodyStream`, and delivers to the client."""

    def __init__(self, client: WatchClient, process: Process, room: int) -> None:
        self._client = client
        self._process = process
        self.request: Request | None = None
        self.room = room
        self.is_open = True
        self._on_drain: Callable[[], None] | None = None
        client.world.after(NOTICE_S, self._look)

    # ---- the node's side -------------------------------------------------------------------------

    def answer(self, request: Request, response: Response) -> None:
        self._carry(lambda: self._client.answered(self, response.status))

    def open_stream(self, request: Request, response: Response) -> Link:
        return self

    def write(self, piece: bytes) -> bool:
        if not self.is_open:
            return False
        self.room -= 1
        self._carry(lambda: self._client.read(self, piece))
        return self.room > 0

    def on_drain(self, callback: Callable[[], None]) -> None:
        self._on_drain = callback

    def end(self) -> None:
        self._carry(lambda: self._client.ended(self))

    # ---- in transit ------------------------------------------------------------------------------

    def _carry(self, deliver: Callable[[], None]) -> None:
        """Deliver in order, after the node's current turn has ended and a network delay has passed."""

        def leave() -> None:
            client = self._client
            client.arrives_at = max(client.arrives_at, client.world.now + client.rng.uniform(*DELAY_S))
            client.world.at(client.arrives_at, self._arrive, deliver)

        self._process.runtime.when_done(leave)

    def _arrive(self, deliver: Callable[[], None]) -> None:
        if self.is_open:
            deliver()

    def _look(self) -> None:
        if not self.is_open:
            return
        if self._process.runtime.is_alive:
            self._client.world.after(NOTICE_S, self._look)
        else:
            self._client.ended(self)

    # ---- the client's side -----------------------------------------------------------------------

    def read_on(self, room: int) -> None:
        self.room = room
        callback, self._on_drain = self._on_drain, None
        if callback is not None and self._process.runtime.is_alive:
            self._process.runtime.call_soon(callback)

    def hang_up(self) -> None:
        self.is_open = False
        self._client.cluster.hang_up(self._process.name, self.request)


class WatchClient(Caller):
    """Watches keys, a prefix or everything, for as long as the run takes."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random, truth: Truth) -> None:
        super().__init__(cluster, number, rng)
        self.truth = truth
        self.loyalty = 0.3
        self.arrives_at = 0.0
        self.target = rng.choice(TARGETS)
        self._query = parse_qs(self.target)
        self._begins_listed = rng.random() < 0.4
        self._position: str | None = None
        self._link: Link | None = None
        self._heard_at = 0.0
        self._first_position = ""
        self._gaps: list[tuple[str, str]] = []
        """The positions before and after each notice of compaction."""
        self._seen: list[tuple[str, str, str | None]] = []
        self._revisions: dict[ShardId, int] = {}
        self.wrong: list[str] = []

    def start(self) -> None:
        self.truth.start()
        super().start()

    # ---- opening ---------------------------------------------------------------------------------

    def ask_next(self) -> None:
        if self._begins_listed and self._position is None:
            self._list()
        else:
            self._open()

    def _list(self) -> None:
        def listed(response: Response | None) -> None:
            if response is not None and response.status == 200:
                self._move_to(parse(response.body)["pos"])
            self.world.after(self.rng.uniform(0.05, 0.5), self.ask_next)

        if self.cluster.request(self.node(), "GET", "/v1/kv?limit=2", {}, b"", listed) is None:
            self.disappointed()

    def _open(self) -> None:
        process = self.cluster.processes.get(self.node())
        if process is None:
            self._again()
            return
        parts = [self.target] if self.target else []
        if self._position is not None:
            parts.append(f"from={self._position}")
        room = self.rng.choice((2, 10, 1_000_000, 1_000_000))
        if self.is_stopped:
            # At the end, read without backpressure to catch up in time.
            room = 1_000_000
        link = self._link = Link(self, process, room)
        self._heard_at = self.world.now
        target = "/v1/watch" + ("?" + "&".join(parts) if parts else "")
        link.request = self.cluster.open(process, "GET", target, {}, link)
        if room < 1_000_000:
            self.world.after(self.rng.uniform(0.1, 3.0), self._read_on, link)
        if self.rng.random() < 0.7:
            self.world.after(self.rng.uniform(0.0, 6.0), self._leave, link)
        self.world.after(SILENCE_S, self._listen, link)

    def _read_on(self, link: Link) -> None:
        if link is self._link:
            link.read_on(self.rng.choice((1, 5, 100)))
            self.world.after(self.rng.uniform(0.05, 0.6 if self.is_stopped else 2.0), self._read_on, link)

    def _leave(self, link: Link) -> None:
        if link is self._link and not self.is_stopped:
            link.hang_up()
            self.ended(link)

    def _listen(self, link: Link) -> None:
        if link is not self._link:
            return
        if self.world.now - self._heard_at > SILENCE_S:
            self.cluster.count("silent_watches")
            link.hang_up()
            self.ended(link)
        else:
            self.world.after(1.0, self._listen, link)

    def _again(self) -> None:
        self.disappointed()
        self.world.after(self.rng.uniform(0.01, 0.4), self.ask_next)

    # ---- what arrives ----------------------------------------------------------------------------

    def answered(self, link: Link, status: int) -> None:
        """Handle a plain response instead of a stream."""
        if status not in (429, 503, 504):
            self.wrong.append(f"a watch was answered {status}")
        self.ended(link)

    def ended(self, link: Link) -> None:
        link.is_open = False
        if link is self._link:
            self._link = None
            self._again()

    def read(self, link: Link, piece: bytes) -> None:
        if link is not self._link:
            return
        self._heard_at = self.world.now
        self.world.stir(piece)
        for line in piece.splitlines():
            self._take(parse(line))

    def _take(self, line: dict[str, Any]) -> None:
        kind, position = line["type"], line.get("pos")
        if kind == "start":
            if self._position is None:
                self._move_to(position)
            elif self._located(position) != self._located(self._position):
                self.wrong.append(f"asked to go on from {self._position}, it began at {position}")
        elif kind == "compacted":
            self.cluster.states["watch told of compaction"] += 1
            self._gaps.append((self._position, position))
        elif kind not in ("progress", "end", "error"):
            self._note(kind, line)
        if position is not None:
            self._position = position

    def _note(self, kind: str, line: dict[str, Any]) -> None:
        key, shard, revision = line["key"], ShardId(line["shard"]), line["revision"]
        if self.cluster.shard_of(key) not in self.cluster.shard_map.descendants_of(shard):
            self.wrong.append(f"{key} is told as a key of shard {shard}")
        if revision < self._revisions.get(shard, 0):
            self.wrong.append(f"shard {shard}: revision {revision} is told after {self._revisions[shard]}")
        self._revisions[shard] = revision
        self._seen.append((kind, key, line.get("value")))
        self.cluster.states["change watched"] += 1

    def _move_to(self, position: str) -> None:
        self._position = self._first_position = position

    def _located(self, position: str) -> dict[ShardId, At]:
        """Where a position stands in each of the present shards that the watch looks at."""
        shard_map = self.cluster.shard_map
        shards = sorted(map(self.cluster.shard_of, self._query.get("key", ()))) or shard_map.shards
        return {shard: _at_in(position, shard_map, shard) for shard in shards}

    # ---- the verdict -----------------------------------------------------------------------------

    def is_catching_up(self) -> bool:
        """Whether the watch lacks changes that a replica may only just have received."""
        if self._position is None or self.world.now >= self.truth.lagged_at + CATCH_UP_S:
            return False
        reached, shard_of = self._located(self._position), cache(self.cluster.shard_of)
        return any(
            self._is_wanted(key) and at >= reached[shard_of(key)] for at, _, key, _ in self.truth.changes
        )

    def check(self) -> list[str]:
        """Compare the changes in the range of each final shard. Its ancestors made the earlier ones."""
        who = f"watch {self.number} of {self.target or 'everything'}"
        failures = [f"{who}: {wrong}" for wrong in self.wrong]
        self.truth.read_all()
        if self.truth.missed:
            self.cluster.count("watches_not_judged")
        if self._position is None or self.truth.missed:
            return failures
        for shard, reached in self._located(self._position).items():
            failures += [f"{who}: shard {shard}: {wrong}" for wrong in self._compare(shard, reached)]
        false_gaps = [old for old, _new in self._gaps if not self._compacted_at(old)]
        return failures + [f"{who}: {each} is told as compacted, and is still kept" for each in false_gaps]

    def _compacted_at(self, position: str) -> list[ShardId]:
        """The shards that no longer keep the changes at a position."""
        located = self._located(position)
        if len(self._query.get("key", ())) > 1 and not isinstance(api.unseal("pos", position)[0], dict):
            # A watch of several keys also follows the shards that hold none of them.
            shard_map = self.cluster.shard_map
            located = {shard: _at_in(position, shard_map, shard) for shard in shard_map.shards}
        return [shard for shard, at in located.items() if revision_of(at) <= self.truth.compacted[shard]]

    def _is_wanted(self, key: str) -> bool:
        if "key" in self._query:
            return key in self._query["key"]
        return key.startswith(self._query.get("prefix", [""])[0])

    def _compare(self, shard: ShardId, reached: At) -> Iterator[str]:
        shard_map, shard_of = self.cluster.shard_map, cache(self.cluster.shard_of)
        changes = sorted(
            each for each in self.truth.changes if self._is_wanted(each[2]) and shard_of(each[2]) == shard
        )
        if changes and changes[-1][0] >= reached:
            yield f"it is at {revision_of(changes[-1][0])}, the watch reached only {revision_of(reached)}"
        gaps = [
            (_at_in(old, shard_map, shard), _at_in(new, shard_map, shard))
            for old, new in self._gaps
            if shard in self._compacted_at(old)
        ]
        first_at = _at_in(self._first_position, shard_map, shard)
        # A scan shows these revisions, so the watch from its position must not.
        shown = _ahead_in(self._first_position, shard_map, shard)
        changes = [
            each
            for each in changes
            if revision_of(each[0]) not in shown or is_queue_bookkeeping(each[2].encode())
        ]
        wanted = [
            change[1:]
            for change in changes
            if first_at <= change[0] < reached and not any(start <= change[0] < end for start, end in gaps)
        ]
        received = [each for each in self._seen if shard_of(each[1]) == shard]
        if received != wanted:
            first = next(number for number, (a, b) in enumerate(zip_longest(received, wanted)) if a != b)
            yield (
                f"received {len(received)} changes of {len(wanted)}, "
                f"number {first} is {received[first : first + 1]} and not {wanted[first : first + 1]}"
            )


def _at_in(position: str, shard_map: ShardMap, shard: ShardId) -> At:
    """Where a position stands in a shard, which may be younger than the position. The nodes' own code for
    this is not used, so that its bugs show."""
    entry = _entry_in(position, shard_map, shard)
    return behind(entry) if isinstance(entry, int) else before(entry[0] + 1, entry[1])


def _ahead_in(position: str, shard_map: ShardMap, shard: ShardId) -> set[int]:
    entry = _entry_in(position, shard_map, shard)
    return set() if isinstance(entry, int) else {entry[0] + offset for offset in entry[2:]}


def _entry_in(position: str, shard_map: ShardMap, shard: ShardId) -> Any:
    entries = api.unseal("pos", position)
    if isinstance(entries[0], dict):
        while shard not in entries[0]:
            shard = shard_map.parent_of(shard)
            assert shard is not None, f"{entries} lacks a watched shard"
        return entries[0][shard]
    return entries[shard_map.start_of(shard) * len(entries) >> TOKEN_BITS]
