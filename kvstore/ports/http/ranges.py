"""Ranges of keys over all shards: ordered scans by cursor, counts, range deletes.

A scan merges the shards' ordered pages. The first page of each shard fixes its snapshot; the cursor
carries all the snapshots' revisions, so that every page of one scan shows the same state, and `pos` names
it to a watch. Shards hold equal shares of the keys, so each is asked for its share of the page and some
slack, and again only if it runs dry before the others.
"""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Sequence
from typing import Any

import msgspec

from kvstore.errors import Compacted, ConfirmRequired, InvalidArgument, KvError, OutcomeUnknown
from kvstore.http.messages import Request, Response
from kvstore.node.replication.calls import Answer, ReadAnswer
from kvstore.node.watch import positions
from kvstore.ports.http.answers import ResultsAnswer, drained
from kvstore.ports.http.context import CONSISTENCIES, Context
from kvstore.ports.http.items import item_fields, ttl_ms
from kvstore.ports.http.kv import consistency_of
from kvstore.reserved import prefix_end
from kvstore.runtime.promises import Promise, gather, spawn
from kvstore.service.reserved_keys import check_writable, writable_parts
from kvstore.store import commands
from kvstore.store.results import error_of
from kvstore.types import ShardId
from kvstore.wire import api

log = logging.getLogger(__name__)

_encode_line = msgspec.json.Encoder().encode

NDJSON = b"Content-Type: application/x-ndjson\r\n"
_SLACK_ITEMS = 4
_SLACK_BYTES = 65_536
_STREAM_PAGE_ITEMS = 512
_DELETE_PASSES_MAX = 100_000
_COUNT_STEP = 10_000
"""Keys counted in one go: about 10 ms of a node's loop."""
COUNT_SLICE_S = 1.0
"""A count that may be continued answers after so long."""
_NOTHING = (b"", b"\x00")
"""A range that only the empty key could be in, which does not exist."""


class KeyRange(msgspec.Struct, frozen=True):
    """start <= key < end in byte order, never end <= start; `end` None: to the last key."""

    start: bytes
    end: bytes | None
    is_descending: bool = False


def range_of(query: api.Query, order: str = "asc") -> KeyRange:
    """The keys named by `prefix`, `start` and `end`, which narrow each other."""
    prefix, start, end = query.get("prefix", b""), query.get("start", b""), query.get("end")
    low, high = max(prefix, start), prefix_end(prefix) if prefix else None
    if end is not None and end:
        high = end if high is None else min(high, end)
    if high is not None and high <= low:
        low, high = _NOTHING
    return KeyRange(low, high, order == "desc")


class Cursor(msgspec.Struct, frozen=True):
    """Where a scan goes on: behind `after`, in the snapshots of `revisions` (by shard, in token order)."""

    keys: KeyRange
    after: bytes
    revisions: tuple[int, ...]

    def sealed(self) -> str:
        keys = self.keys
        return api.seal(
            "cursor", [keys.start, keys.end, keys.is_descending, self.after, list(self.revisions)]
        )

    @staticmethod
    def unsealed(text: str, shard_count: int) -> Cursor:
        """Raises InvalidArgument for anything that is not a cursor; Compacted for one of a store that was
        restored into this one."""
        match api.unseal("cursor", text):
            case [bytes(start), bytes() | None as end, bool(descending), bytes(after), [*revisions]]:
                is_range = end is None or start < end
                if is_range and all(map(_is_revision, revisions)):
                    if len(revisions) != shard_count:
                        raise Compacted("the cursor is of another number of shards: of before a restore")
                    return Cursor(KeyRange(start, end, descending), after, tuple(revisions))
        raise InvalidArgument("the cursor is not one this service gave out", parameter="cursor")


def _is_revision(candidate: Any) -> bool:
    return type(candidate) is int and 0 <= candidate <= api.INT64_MAX


class _ShardPages:
    """One shard's part of a scan: a buffer of items, and whether more lie behind them."""

    __slots__ = ("has_more", "index", "items", "last", "revision", "shard")

    def __init__(self, index: int, shard: ShardId, revision: int | None, after: bytes | None) -> None:
        self.index = index
        self.shard = shard
        self.revision = revision
        self.last = after
        self.items: list[Any] = []
        """Items still to be merged, reversed, so that the next one is popped from the end."""
        self.has_more = True


class Scan:
    """One scan in progress: yields items in key order, a shard's page at a time."""

    def __init__(
        self,
        context: Context,
        keys: KeyRange,
        cursor: Cursor | None,
        *,
        keys_only: bool,
        with_ttl: bool,
        consistency: str,
        max_staleness_s: float | None,
        deadline: float,
        hidden: tuple[bytes, ...] = (),
    ) -> None:
        self._context = context
        self.keys = keys
        self.hidden = hidden
        """How keys begin that the caller must not see."""
        self._keys_only = keys_only
        self._with_ttl = with_ttl
        self._clocks: dict[ShardId, int] = {}
        """Of the newest answers: by them it is known for how long a key has yet to live."""
        self._consistency = consistency
        self._max_staleness_s = max_staleness_s
        self.deadline = deadline
        self.staleness_s: float | None = None
        shards = context.router.shards()
        revisions: Sequence[int | None] = [None] * len(shards) if cursor is None else cursor.revisions
        after = None if cursor is None else cursor.after
        self._parts = [
            _ShardPages(index, shard, revision, after)
            for index, (shard, revision) in enumerate(zip(shards, revisions, strict=True))
        ]
        self._last = after

    async def page(self, items_max: int, bytes_max: int) -> tuple[list[list[Any]], bool]:
        """The next items in key order, and whether more may follow."""
        count = len(self._parts)
        # Keys are spread by hash: two standard deviations above the mean seldom run dry.
        mean = items_max // count
        share = min(items_max, mean + 2 * math.isqrt(mean) + _SLACK_ITEMS)
        share_bytes = min(bytes_max, 2 * bytes_max // count + _SLACK_BYTES)
        dry = [part for part in self._parts if not part.items and part.has_more]
        await self._refill(dry, share, share_bytes)
        found: list[list[Any]] = []
        sign = self.keys.is_descending
        heap = [_Head(part.items[-1][0], sign, part) for part in self._parts if part.items]
        heapq.heapify(heap)
        size = 0
        while heap and len(found) < items_max and (size < bytes_max or not found):
            part = heap[0].part
            item = part.items.pop()
            found.append(item)
            size += len(item[0]) + len(item[1] or b"")
            if not part.items and part.has_more:
                await self._refill([part], share, share_bytes)
            if part.items:
                heapq.heapreplace(heap, _Head(part.items[-1][0], sign, part))
            else:
                heapq.heappop(heap)
        if found:
            self._last = found[-1][0]
        return found, any(part.items or part.has_more for part in self._parts)

    async def _refill(self, parts: list[_ShardPages], items_max: int, bytes_max: int) -> None:
        """Fetch the next page of each part, all at once."""
        while parts:
            await gather([self._fetch(part, items_max, bytes_max) for part in parts])
            # All of a page may have been hidden.
            parts = [part for part in parts if not part.items and part.has_more]

    def _fetch(self, part: _ShardPages, items_max: int, bytes_max: int) -> Promise[None]:
        options: dict[str, Any] = {"limit": items_max, "bytes": bytes_max}
        if part.revision is not None:
            options["revision"] = part.revision
        if part.last is not None:
            options["after"] = part.last
        if self.keys.is_descending:
            options["reverse"] = True
        if self._keys_only:
            options["keys_only"] = True
        done: Promise[None] = Promise()

        def arrived(answer: ReadAnswer | None, error: BaseException | None) -> None:
            if answer is None:
                assert error is not None
                done.fail(error)
                return
            self._clocks[part.shard] = answer.clock_ms
            items, part.has_more, part.revision, last = answer.value
            part.last = last if last is not None else part.last
            if self.hidden:
                items = [item for item in items if not item[0].startswith(self.hidden)]
                self._pass_hidden(part)
            part.items = items[::-1]
            if answer.staleness_s is not None:
                self.staleness_s = max(self.staleness_s or 0.0, answer.staleness_s)
            done.resolve(None)

        self._context.router.read_then(
            part.shard,
            ("scan", self.keys.start, self.keys.end, options),
            self._consistency,
            self.deadline,
            arrived,
            self._max_staleness_s,
        )
        return done

    def _pass_hidden(self, part: _ShardPages) -> None:
        """A part that has come to a hidden key goes on behind all that begin like it."""
        keys = self.keys
        for prefix in self.hidden:
            if part.last is None or not part.last.startswith(prefix):
                continue
            if keys.is_descending:
                part.last = prefix
                part.has_more = part.has_more and keys.start < prefix
            else:
                part.last = _last_below(prefix, self._context)
                part.has_more = part.has_more and (keys.end is None or part.last < keys.end)

    def held_bytes(self, page: list[list[Any]]) -> int:
        """The size of the values of a page and of those that were read ahead of it."""
        lists = (page, *(part.items for part in self._parts))
        return sum(len(item[1] or b"") for items in lists for item in items)

    def item_fields(self, item: list[Any], is_msgpack: bool) -> dict[str, Any]:
        """An item of a page as it goes out."""
        fields = item_fields(item[1:], is_msgpack, item[0])
        if self._with_ttl:
            fields["ttl_ms"] = ttl_ms(item[-1], self._clocks[self._context.shard_of(item[0])])
        return fields

    def revisions(self) -> tuple[int, ...]:
        return tuple(part.revision or 0 for part in self._parts)

    def cursor(self) -> Cursor:
        assert self._last is not None, "a cursor needs a page before it"
        return Cursor(self.keys, self._last, self.revisions())

    def position(self) -> str:
        return position_of(self.revisions())


def _last_below(prefix: bytes, context: Context) -> bytes:
    """No key that begins so lies behind this."""
    return prefix + b"\xff" * context.key_bytes_max


class _Head:
    """A shard's next key in the merge. Keys are unique over shards, so ties cannot happen."""

    __slots__ = ("is_descending", "key", "part")

    def __init__(self, key: bytes, is_descending: bool, part: _ShardPages) -> None:
        self.key = key
        self.is_descending = is_descending
        self.part = part

    def __lt__(self, other: _Head) -> bool:
        return self.key > other.key if self.is_descending else self.key < other.key


def position_of(revisions: Sequence[int]) -> str:
    """The watch position of a snapshot: what happened up to these revisions has been seen."""
    return positions.seal_all([positions.behind(revision) for revision in revisions])


# --- handlers ------------------------------------------------------------------------------------


def scan(context: Context, request: Request, query: api.Query) -> None:
    consistency, max_staleness_s = consistency_of(query)
    assert consistency in CONSISTENCIES
    cursor_text = api.text_of(query, "cursor")
    is_count = api.flag_of(query, "count_only")
    keys = range_of(query, "asc" if is_count else api.choice_of(query, "order", ("asc", "desc"), "asc"))
    cursor = None
    if cursor_text is not None and not (is_count and cursor_text == ""):
        cursor = Cursor.unsealed(cursor_text, len(context.router.shards()))
        names_range = any(name in query for name in ("prefix", "start", "end", "order"))
        if names_range and cursor.keys != keys:
            raise InvalidArgument("the cursor belongs to a scan of another range", parameter="cursor")
        if is_count and cursor.keys.is_descending:
            raise InvalidArgument("count_only takes the cursor of a count", parameter="cursor")
        keys = cursor.keys
    hidden = request.caller.read_range(keys.start, keys.end)
    limit = api.integer_of(query, "limit", 1, api.INT64_MAX)
    if is_count:
        is_sliced = cursor_text is not None
        deadline = context.deadline(request)
        counting = Count(context, keys, cursor, consistency, max_staleness_s, deadline, hidden)
        count = _answer_count(context, request, counting, is_sliced, deadline)
        context.answer_by(request, count)
        return
    reader = Scan(
        context,
        keys,
        cursor,
        keys_only=api.flag_of(query, "keys_only"),
        with_ttl=api.flag_of(query, "with_ttl"),
        consistency=consistency,
        max_staleness_s=max_staleness_s,
        deadline=context.deadline(request),
        hidden=hidden,
    )
    if api.wants(request.headers, "application/x-ndjson", "application/json"):
        work = _stream(context, request, reader, limit)
    else:
        work = _answer_page(context, request, reader, limit)
    context.answer_by(request, work)


async def _answer_page(context: Context, request: Request, reader: Scan, limit: int | None) -> None:
    limits = context.limits
    items_max = min(limit or limits.scan_page_items, limits.scan_page_items)
    items, has_more = await reader.page(items_max, limits.scan_page_bytes)
    is_msgpack = api.wants_msgpack(request.headers)
    content = {
        "items": [reader.item_fields(item, is_msgpack) for item in items],
        "next": reader.cursor().sealed() if has_more else None,
        "count": len(items),
        "pos": reader.position(),
    }
    context.respond_content(request, 200, content, _head(context, request, reader.staleness_s))


def _head(context: Context, request: Request, staleness_s: float | None) -> bytes:
    head = context.head(request)
    return head if staleness_s is None else head + b"KV-Staleness: %.3f\r\n" % staleness_s


async def _answer_count(
    context: Context, request: Request, counting: Count, is_sliced: bool, deadline: float
) -> None:
    if is_sliced:
        now = context.now()
        following = await counting.run_until(now + min(COUNT_SLICE_S, (deadline - now) / 2))
    else:
        following = await counting.run_until(math.inf)
    content: dict[str, Any] = {
        "items": [],
        "next": None if following is None else following.sealed(),
        "count": counting.total(),
        "pos": position_of(counting.revisions()),
    }
    context.respond_content(request, 200, content, context.head(request))


class _ShardCount:
    """How far the keys of one shard are counted."""

    __slots__ = ("after", "count", "has_more", "revision", "shard")

    def __init__(self, shard: ShardId, revision: int | None, after: bytes | None) -> None:
        self.shard = shard
        self.revision = revision
        self.after = after
        self.count = 0
        self.has_more = True


class Count:
    """Counts a range in all shards at once, in steps that hold up nobody else."""

    def __init__(
        self,
        context: Context,
        keys: KeyRange,
        cursor: Cursor | None,
        consistency: str,
        max_staleness_s: float | None,
        deadline: float,
        hidden: tuple[bytes, ...] = (),
    ) -> None:
        self._context = context
        self._keys = keys
        self._hidden = hidden
        self._consistency = consistency
        self._max_staleness_s = max_staleness_s
        self._deadline = deadline
        shards = context.router.shards()
        revisions: Sequence[int | None] = [None] * len(shards) if cursor is None else cursor.revisions
        after = None if cursor is None else cursor.after
        self._parts = [_ShardCount(*each, after) for each in zip(shards, revisions, strict=True)]

    async def run_until(self, stop_at: float) -> Cursor | None:
        """Count until `stop_at`, at least one step. What is left is behind the cursor; None: nothing."""
        await gather([spawn(self._run(part, stop_at)) for part in self._parts])
        unfinished = [part.after for part in self._parts if part.has_more]
        if not unfinished:
            return None
        # A cursor names one key for all shards: who is further takes back what lies behind it.
        cut = min(after for after in unfinished if after is not None)
        ahead = [part for part in self._parts if not part.has_more or part.after != cut]
        await gather([spawn(self._take_back(part, cut)) for part in ahead])
        return Cursor(self._keys, cut, self.revisions())

    def total(self) -> int:
        return sum(part.count for part in self._parts)

    def revisions(self) -> tuple[int, ...]:
        return tuple(part.revision or 0 for part in self._parts)

    async def _run(self, part: _ShardCount, stop_at: float) -> None:
        while part.has_more:
            await self._step(part, self._keys.end)
            if self._context.now() >= stop_at:
                return

    async def _take_back(self, part: _ShardCount, cut: bytes) -> None:
        behind = _ShardCount(part.shard, part.revision, cut)
        end = part.after + b"\x00" if part.has_more and part.after is not None else self._keys.end
        while behind.has_more:
            await self._step(behind, end)
        part.count -= behind.count

    async def _step(self, part: _ShardCount, end: bytes | None) -> None:
        options: dict[str, Any] = {"limit": _COUNT_STEP}
        if part.revision is not None:
            options["revision"] = part.revision
        if part.after is not None:
            options["after"] = part.after
        in_the_way, until = self._hidden_ahead(part, end)
        query = ("count", self._keys.start, until, options)
        read = self._context.router.read
        answer = await read(part.shard, query, self._consistency, self._deadline, self._max_staleness_s)
        found, part.has_more, part.revision, last = answer.value
        part.count += found
        part.after = last if last is not None else part.after
        if in_the_way is not None and not part.has_more:
            part.after = _last_below(in_the_way, self._context)
            part.has_more = end is None or part.after < end

    def _hidden_ahead(self, part: _ShardCount, end: bytes | None) -> tuple[bytes | None, bytes | None]:
        """How the next keys begin that must not be counted, and up to where to count now."""
        at = self._keys.start if part.after is None else part.after
        for prefix in self._hidden:
            if at < _last_below(prefix, self._context) and (end is None or prefix < end):
                return prefix, max(prefix, at)
        return None, end


async def _stream(context: Context, request: Request, reader: Scan, limit: int | None) -> None:
    """NDJSON: a line per item, and a last line that says that nothing was cut. The deadline is each
    page's own: a stream takes as long as its reader wants."""
    page_s = reader.deadline - request.started_s
    page_max = min(_STREAM_PAGE_ITEMS, context.limits.scan_page_items)
    bytes_max = context.limits.scan_page_bytes
    items, has_more = await reader.page(min(limit or page_max, page_max), bytes_max)
    reply = ResultsAnswer(context, request)
    if (refusal := reply.refusal(reader.held_bytes(items))) is not None:
        context.fail(request, refusal)
        return
    stream = request.respond_stream(Response(200, NDJSON + _head(context, request, reader.staleness_s)))
    count = len(items)
    try:
        while True:
            reply.hold(reader.held_bytes(items))
            lines = (
                _encode_line({"type": "item", **reader.item_fields(item, False)}) + b"\n" for item in items
            )
            if items and not stream.write(b"".join(lines)):
                await drained(stream)
            left = page_max if limit is None else limit - count
            if not stream.is_open or not has_more or left == 0:
                break
            reader.deadline = context.now() + page_s
            context.judge_again(request)
            reader.hidden = request.caller.read_range(reader.keys.start, reader.keys.end)
            items, has_more = await reader.page(min(left, page_max), bytes_max)
            count += len(items)
        following = reader.cursor().sealed() if has_more else None
        end = {"type": "end", "count": count, "next": following, "pos": reader.position()}
        stream.write(_encode_line(end) + b"\n")
    except KvError as error:
        stream.write(_encode_line({**api.problem_document(error), "type": "error"}) + b"\n")
    finally:
        reply.hold(0)
        stream.end()
    context.metrics.observe_request(request.route, request.method, 200, context.now() - request.started_s)


# --- range deletes -------------------------------------------------------------------------------


def delete_range(context: Context, request: Request, query: api.Query) -> None:
    if not any(name in query for name in ("prefix", "start", "end")):
        raise InvalidArgument("name the keys to delete: prefix, or start and end; prefix= means all keys")
    confirm = api.text_of(query, "confirm")
    if confirm is not None and confirm != "*":
        api.integer(confirm, "query parameter 'confirm' (the count of keys, or *)", 0, api.INT64_MAX)
    context.answer_by(request, _delete_range(context, request, range_of(query), confirm))


async def _delete_range(context: Context, request: Request, keys: KeyRange, confirm: str | None) -> None:
    identity = context.identity(request)
    deadline = context.deadline(request)
    level = context.view.feature_level()
    hidden = request.caller.write_range(keys.start, keys.end)
    pieces = writable_parts(keys.start, keys.end, level, hidden)
    writable = [KeyRange(start, end) for start, end in pieces]
    if not writable:
        check_writable(keys.start, level, "every key of the range")
    if confirm != "*":
        total = 0
        for piece in writable:
            counting = Count(context, piece, None, "linearizable", None, deadline)
            await counting.run_until(math.inf)
            total += counting.total()
        if confirm is None or int(confirm) != total:
            raise ConfirmRequired(
                f"this would delete {total} keys: repeat it with confirm={total} or confirm=*", count=total
            )
    shards = context.router.shards()
    parts = [spawn(_delete_in(context, shard, writable, identity, deadline)) for shard in shards]
    settled: Promise[None] = Promise()
    waiting = len(parts)

    def one_settled(_part: Promise[tuple[int, bool]]) -> None:
        nonlocal waiting
        waiting -= 1
        if waiting == 0:
            settled.resolve(None)

    for part in parts:
        part.on_done(one_settled)
    await settled
    errors = [part.error for part in parts if part.error is not None]
    outcomes = [part.result() for part in parts if part.error is None]
    deleted = sum(count for count, _ in outcomes)
    if errors:
        raise _worst(errors, deleted, anything_done=bool(outcomes))
    head = context.head(request)
    if all(replayed for _, replayed in outcomes):
        head += b"Idempotency-Replayed: true\r\n"
    context.respond_content(request, 200, {"deleted": deleted}, head)


def _worst(errors: list[BaseException], deleted: int, *, anything_done: bool) -> BaseException:
    """What the whole request failed with. A part that happened makes it a matter of outcome."""
    ours = next((error for error in errors if not isinstance(error, KvError)), None)
    if ours is not None:
        return ours
    if not anything_done and not any(isinstance(error, OutcomeUnknown) for error in errors):
        return errors[0]
    detail = f"{len(errors)} shards did not confirm; {deleted} keys are known to be deleted: {errors[0]}"
    return OutcomeUnknown(detail, deleted=deleted)


async def _delete_in(
    context: Context,
    shard: ShardId,
    ranges: list[KeyRange],
    identity: commands.Identity | None,
    deadline: float,
) -> tuple[int, bool]:
    """Delete the ranges in one shard, in commands of bounded work. Returns (keys deleted, all replayed)."""
    deleted, all_replayed = 0, True
    for index in range(_DELETE_PASSES_MAX):
        first_index = index * len(ranges)
        whose = None if identity is None else msgspec.structs.replace(identity, first_index=first_index)
        command = commands.encode(whose, [commands.delete_range(keys.start, keys.end) for keys in ranges])
        try:
            answer: Answer = await context.router.write(shard, command, identity is not None, deadline)
        except OutcomeUnknown:
            raise
        except KvError as error:
            if deleted:
                raise OutcomeUnknown(f"shard {shard} was done in part: {error}", deleted=deleted) from error
            raise
        all_replayed = all_replayed and answer.result.replayed
        has_more = False
        for result in answer.result.results:
            refusal = error_of(result)
            if refusal is not None:
                raise refusal
            deleted += result[2]
            has_more = has_more or result[3]
        if not has_more:
            return deleted, all_replayed
    raise OutcomeUnknown(f"shard {shard} holds more keys than one request deletes", deleted=deleted)
