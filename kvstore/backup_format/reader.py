"""Decides how the change stream is read: which requests to send, when to take a cut, and what to pin.

`Reader.steps` and `Reader.report` are generators. Their driver sends each list of requests at once, and
answers with the bodies of the responses or the errors. It sleeps for each `Wait`, and passes each `Item` to
the consumer. The reader holds a few pages at a time, and a few numbers for each shard.
"""

import hashlib
import math
from collections.abc import Callable, Generator, Iterable
from typing import Final, NamedTuple
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from kvstore.backup_format.blocks import Row
from kvstore.backup_format.changes import (
    Cut,
    Diverged,
    Item,
    Keys,
    Leases,
    Position,
    Records,
    ShardPosition,
    StreamLost,
)
from kvstore.backup_format.messages import (
    CutAnswer,
    CutRequest,
    HistoryAnswer,
    HistoryRequest,
    KeysPage,
    KeysRequest,
    LeasesPage,
    LeasesRequest,
    Report,
    ShardCut,
)
from kvstore.backup_format.rows import VERSIONS_FORMAT
from kvstore.errors import Compacted, DiskFull, KvError, OutcomeUnknown, RevisionInFuture

CUT_S: Final = 1.0
RETRY_S: Final = 0.5
RENEW_S: Final = 60.0
"""How often the reader renews its pins, which keep unread changes from being compacted. A pin lasts five
times as long."""
RENEW_REVISIONS: Final = 10_000
"""A pin is moved forward without waiting for `RENEW_S` once it is this many revisions behind what the
consumer has stored. Otherwise the pin would make a busy shard keep more history than usual."""
RENEW_BYTES: Final = 1 << 20
"""The same in bytes of history, of which a few revisions with large values can fill a disk."""
COPY_S_MAX: Final = 86_400.0
"""The longest time for which pins are renewed before the first cut, while the full backup is copied."""
PAGES_AT_ONCE: Final = 8
"""How many pages are requested in parallel. Reading the shards one by one would add a round trip for each
shard to the reader's lag."""

type _Unread[Body: CutRequest] = tuple[ShardCut, int, Body]
"""A page that is still to be read, as (the shard's entry in the cut, the id of the shard to ask, the
request). If the shard has split since the cut, the shard to ask is one of its children."""


class Request(NamedTuple):
    """An HTTP request with a JSON body. The driver must ask for the answer in MessagePack."""

    method: str
    target: str
    body: bytes = b""


class Wait(NamedTuple):
    seconds: float
    error: KvError | None = None
    """The error that caused this wait before a retry. None for the ordinary pause between two cuts."""


type Outcomes = list[bytes | KvError]
type Steps[Answer] = Generator[list[Request] | Wait | Item, Outcomes | None, Answer]


class _RecordsPage(msgspec.Struct):
    items: list[Row]
    next: bytes | None


class _Pin(NamedTuple):
    revision: int
    at_s: float
    page_count: int
    history_bytes: int


class Reader:
    """Reads the change stream from `position` on. `now_s` returns the Unix time. `steps` and `report` may run
    in different threads."""

    def __init__(self, name: str, position: Position, now_s: Callable[[], float]) -> None:
        self._name = name
        self._now_s = now_s
        self._opened_s = now_s()
        self._position = position
        """The position of the latest cut that was passed to the consumer."""
        self._stored = position
        self._history_bytes: dict[int, int] = {}
        self._stored_history_bytes: dict[int, int] = {}
        """Each shard's `ShardCut.history_bytes` at `_position`, and at `_stored`."""
        self._restorable_ms: int | None = None
        self._newest: dict[int, int] | None = None
        """Each shard's revision in the latest cut that the cluster returned, which may not be read yet."""
        self._page_count = 0
        self._pins: dict[int, _Pin] = {}
        self._meta_revision: int | None = None

    def steps(self) -> Steps[None]:
        """Yields requests, waits and items forever. Raises: StreamLost, and any error that is not worth a
        retry."""
        if self._position.is_diverged:
            raise Diverged
        time_ms = 0
        while True:
            begun_s = self._now_s()
            request = CutRequest(self._position.cluster_id)
            [cut] = yield from _ask([_request("POST", "/v1/changes", request)], CutAnswer)
            self._newest = {each.id: each.revision for each in cut.shards}
            starts, page_count = _starts(self._position, cut), self._page_count
            if any(at.timeline != end.timeline for at, end in zip(starts, cut.shards, strict=True)):
                yield from self._check_history(self._position)
                # A shard's timeline has changed, so the cluster may have been set back. The check above
                # compares only the revisions of keys, and would not notice lost leases or meta records. So
                # read all of those again.
                starts, self._meta_revision = [replace(each, lease_mark=None) for each in starts], None
            marks = yield from self._leases(starts, cut)
            if marks is None:
                unlisted = tuple(replace(each, lease_mark=None) for each in self._position.shards)
                self._position = replace(self._position, shards=unlisted)
                continue
            digest = yield from self._records(cut.meta_revision)
            # A cut must contain no write that began after its `time_ms`. The leases and records just read may
            # be newer than the cut's keys, so that time is read from the clock only now.
            time_ms = max(time_ms + 1, math.ceil(self._now_s() * 1000))
            yield from self._keys(starts, cut)
            shards = (
                ShardPosition(
                    each.id, each.revision, each.clock_ms, tuple(each.ahead), marks[each.id], each.timeline
                )
                for each in cut.shards
            )
            self._position = Position(request.cluster_id, tuple(shards), digest)
            self._history_bytes = {each.id: each.history_bytes for each in cut.shards}
            if self._page_count != page_count:
                # The cluster may have been set back to an older state while the pages were read.
                yield from self._check_history(self._position)
            yield Cut(int(begun_s * 1000), time_ms, self._position)
            yield Wait(min(CUT_S, max(0.0, begun_s + CUT_S - self._now_s())))

    @staticmethod
    def _check_history(position: Position) -> Steps[None]:
        if request := history_request(position.cluster_id, position.shards):
            [answer] = yield from _ask([request], HistoryAnswer)
            if answer.diverged:
                raise Diverged

    def _leases(self, starts: list[ShardPosition], cut: CutAnswer) -> Steps[dict[int, int] | None]:
        """Yields the changed leases, and returns each shard's new lease mark. Returns None if a shard no
        longer knows its changes, so that all leases must be listed."""
        is_listing = any(each.lease_mark is None for each in starts)
        if is_listing:
            yield Leases([], is_reset=True)
        marks = {each.id: each.lease_mark for each in cut.shards}
        own = self._position.cluster_id
        unread = [
            (end, end.id, LeasesRequest(own, None if is_listing else start.lease_mark, at=end.lease_mark))
            for start, end in zip(starts, cut.shards, strict=True)
            if is_listing or (start.lease_mark or 0) < end.leases_changed_at
        ]
        while unread:
            for (end, shard, request), page in (yield from self._pages(unread, "leases", LeasesPage)):
                if page.items is None:
                    return None
                if not request.after:
                    marks[shard] = page.mark
                if page.next is not None:
                    unread.append((end, shard, replace(request, after=page.next)))
                if page.items or page.ended:
                    yield Leases(page.items, page.ended)
        return marks

    def _records(self, meta_revision: int) -> Steps[bytes]:
        """Yields the meta records if they have changed, and returns their digest."""
        if meta_revision == self._meta_revision:
            return self._position.records_digest
        rows: list[Row] = []
        after: bytes | None = b""
        while after is not None:
            target = f"/v1/backup/meta?revision={meta_revision}&after={quote(after)}"
            [page] = yield from _ask([Request("GET", target)], _RecordsPage)
            rows, after = rows + page.items, page.next
        self._meta_revision = meta_revision
        digest = hashlib.sha256(msgspec.msgpack.encode(rows)).digest()[:16]
        if digest != self._position.records_digest:
            yield Records(rows)
        return digest

    def _keys(self, starts: list[ShardPosition], cut: CutAnswer) -> Steps[None]:
        own = self._position.cluster_id
        unread = [
            (
                end,
                end.id,
                KeysRequest(
                    own, at.revision + 1, end.revision, 0, list(at.ahead), end.ahead, VERSIONS_FORMAT
                ),
            )
            for at, end in zip(starts, cut.shards, strict=True)
            if end.revision > at.revision or end.ahead
        ]
        while unread:
            for (end, shard, request), page in (yield from self._pages(unread, "keys", KeysPage)):
                unread += [(end, child, request) for child in page.children]
                if page.next is not None:
                    unread.append((end, shard, replace(request, revision=page.next[0], ordinal=page.next[1])))
                if page.items:
                    yield Keys(shard, end.clock_ms, page.items)

    def _pages[Body: CutRequest, Answer](
        self, unread: list[_Unread[Body]], route: str, kind: type[Answer]
    ) -> Steps[list[tuple[_Unread[Body], Answer]]]:
        """Removes up to `PAGES_AT_ONCE` requests from `unread`, sends them, and returns each with its
        page."""
        some = unread[-PAGES_AT_ONCE:]
        del unread[-PAGES_AT_ONCE:]
        requests = [_request("POST", f"/v1/changes/{shard}/{route}", body) for _, shard, body in some]
        pages = yield from _ask(requests, kind)
        self._page_count += len(pages)
        return list(zip(some, pages, strict=True))

    # ---- pins and lag ----------------------------------------------------------------------------

    def confirm(self, cut: Cut, *, is_restorable: bool = True) -> None:
        """Notes that the consumer has stored everything up to this cut, and will not resume from an earlier
        one. The lag counts from the last cut that can be restored."""
        self._stored, self._stored_history_bytes = cut.position, self._history_bytes
        if is_restorable:
            self._restorable_ms = cut.begun_ms

    def report(self) -> Steps[None]:
        """Tells the cluster the reader's lag, and renews the pins that are due. The first report must be
        complete before the full backup releases its own pins, or unread changes could be compacted. After
        that, report after each `confirm` and every few seconds. Raises the same errors as `steps`."""
        history_bytes = self._stored_history_bytes
        now_s, stored, restorable_ms, page_count = (
            self._now_s(),
            self._stored,
            self._restorable_ms,
            self._page_count,
        )
        due = [each for each in stored.shards if self._is_due(each, history_bytes.get(each.shard, 0), now_s)]
        lag_ms = None if restorable_ms is None else max(0, int(now_s * 1000) - restorable_ms)
        report = Report(stored.cluster_id, lag_ms, [(each.shard, each.revision) for each in due])
        request = _request("PUT", f"/v1/followers/{quote(self._name, '')}", report)
        try:
            yield from _ask([request], object, once=True)
        except KvError as error:
            if not is_passing(error):
                raise
            # Do not resend this report, since its lag would be out of date. The caller makes a new one.
            yield Wait(RETRY_S, error)
            return
        for each in due:
            self._pins[each.shard] = _Pin(each.revision, now_s, page_count, history_bytes.get(each.shard, 0))

    @property
    def has_pinned(self) -> bool:
        """Whether a report has reached the cluster, so that the unread changes are pinned."""
        return bool(self._pins)

    def _is_due(self, stored: ShardPosition, history_bytes: int, now_s: float) -> bool:
        pin = self._pins.get(stored.shard)
        if pin is None or stored.revision - pin.revision >= RENEW_REVISIONS:
            return True
        if history_bytes - pin.history_bytes >= RENEW_BYTES:
            return True
        if abs(now_s - pin.at_s) < RENEW_S:
            return False
        if self._newest is None:
            return now_s - self._opened_s < COPY_S_MAX
        # Renew the pin only if the shard has changed, since renewing costs a write that an idle shard does
        # not need. Also require that pages were read since the last renewal, so that a stuck consumer cannot
        # keep the history forever.
        return self._newest.get(stored.shard) != pin.revision and self._page_count != pin.page_count


def is_passing(error: KvError) -> bool:
    """Whether the error is temporary, so that a change reader should retry. Its requests are all safe to
    repeat."""
    return error.retryable or isinstance(error, OutcomeUnknown | DiskFull)


def _starts(position: Position, cut: CutAnswer) -> list[ShardPosition]:
    """Returns the position from which to read each shard of the cut. A shard that came from a split continues
    at its parent's position. Raises Diverged if a shard is behind its position."""
    starts = []
    for at, end in zip(position.origins([each.id for each in cut.shards]), cut.shards, strict=True):
        if at is None or at.revision_max > end.revision:
            raise Diverged
        starts.append(at if at.shard == end.id else replace(at, lease_mark=None))
    return starts


def history_request(cluster_id: str, shards: Iterable[ShardPosition]) -> Request | None:
    """Builds the request that asks whether these positions are still part of the cluster's history. Returns
    None if no shard has a timeline to check."""
    points = [(each.shard, each.timeline, each.revision_max) for each in shards if each.timeline]
    return _request("POST", "/v1/changes/history", HistoryRequest(cluster_id, points)) if points else None


def _request(method: str, target: str, body: CutRequest) -> Request:
    return Request(method, target, msgspec.json.encode(body))


def _ask[Answer](requests: list[Request], kind: type[Answer], *, once: bool = False) -> Steps[list[Answer]]:
    answers: dict[Request, Answer] = {}
    while unanswered := [each for each in requests if each not in answers]:
        outcomes, error = (yield unanswered), None
        assert outcomes is not None, "a request gets a body or an error"
        for request, outcome in zip(unanswered, outcomes, strict=True):
            if isinstance(outcome, bytes):
                answers[request] = msgspec.msgpack.decode(outcome, type=kind)
            elif isinstance(outcome, RevisionInFuture) or outcome.fields.get("diverged"):
                raise Diverged from outcome
            elif isinstance(outcome, Compacted):
                raise StreamLost(_why_lost(outcome)) from outcome
            elif once or not is_passing(outcome):
                raise outcome
            else:
                error = outcome
        if error is not None:
            yield Wait(RETRY_S, error)
    return [answers[each] for each in requests]


def _why_lost(error: KvError) -> str:
    if "compacted" not in error.fields and "revision" not in error.fields:
        return error.detail
    return (
        "the cluster no longer has the next changes: this follower was away too long, or the cluster was "
        f"reclaimed, restored or recovered ({error.detail})"
    )
