"""Reads the rest of a range whose first page has come from the store, at the same revision."""

from __future__ import annotations

from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from kvstore.errors import Overloaded, ReadTimeout, RevisionInFuture, TooLarge
from kvstore.service.answer_budget import SMALL_BYTES, AnswerBytes
from kvstore.service.backend import Backend
from kvstore.service.etcd.space import Space
from kvstore.store.etcd import selection
from kvstore.store.etcd.tree import Range, RangeResponse, packed
from kvstore.store.ops import Packed

COUNTS_MAX: Final = 256


class Found(Struct, frozen=True):
    """The answer to a Range."""

    revision: int
    """The newest revision, also if an earlier one was read."""
    rows: list[Packed]
    """Each is a `KeyValue`."""
    count: int
    has_more: bool


class Ranges:
    def __init__(self, backend: Backend, space: Space) -> None:
        self._backend = backend
        self._space = space
        self._counts: dict[tuple[int, bytes, bytes], int] = {}
        """The number of keys that follow the last row of recent answers, by revision, key and range end.
        Every answer has the count of its whole range. Without these, a client that pages through a range
        would have the rest of it counted for each page."""

    async def complete(
        self, request: Range, first: RangeResponse, held: AnswerBytes, deadline: float
    ) -> Found:
        """Adds the size of the rows to `held`. Raises: TooLarge, Overloaded, or the error of a read."""
        revision = request.revision if request.revision > 0 else first.revision
        known = self._counts.get((revision, request.key, request.range_end))
        rows, count, rest = first.rows, first.count, first.rest
        others_bytes = held.count
        self._hold(held, others_bytes + _bytes_of(rows))
        while rest is not None:
            is_complete = selection.is_complete(request, rows)
            if is_complete and known is not None:
                count = known
                break
            # A local replica answers at once, which would never let the loop go on.
            await self._backend.turns.next()
            page = await self._page(replace(request, key=rest, count_only=is_complete), revision, deadline)
            count, rest = count + page.count, page.rest
            rows += page.rows
            kept = selection.within_limit(request, rows)
            if kept is rows:
                self._hold(held, held.count + _bytes_of(page.rows))
            else:
                self._hold(held, others_bytes + _bytes_of(kept))
            rows = kept
        rows, has_more = selection.finish(request, rows)
        if has_more and first.rest is not None:
            self._note_count(request, revision, rows[-1][0] + b"\x00", count - len(rows))
        return Found(first.revision, rows, count, has_more)

    def _note_count(self, request: Range, revision: int, rest: bytes, count: int) -> None:
        is_small = len(request.range_end) <= self._backend.limits.key_bytes_max
        if is_small and selection.is_in_key_order(request) and not selection.has_filters(request):
            self._counts[revision, rest, request.range_end] = count
            if len(self._counts) > COUNTS_MAX:
                del self._counts[next(iter(self._counts))]

    async def _page(self, request: Range, revision: int, deadline: float) -> RangeResponse:
        if self._backend.runtime.now() >= deadline:
            raise ReadTimeout("the range has more keys than can be read before the deadline")
        query = ("etcd_page", packed(request), revision)
        try:
            # Any replica that has the revision gives the same page.
            return RangeResponse(*await self._space.read(query, deadline, "stale"))
        except RevisionInFuture:
            return RangeResponse(*await self._space.read(query, deadline))

    def _hold(self, held: AnswerBytes, byte_count: int) -> None:
        held.hold(byte_count)
        backend = self._backend
        if byte_count > (allowed := backend.config.etcd.answer_bytes_max):
            detail = (
                f"the answer is larger than etcd.answer_bytes_max, {allowed}: read the range with a limit"
            )
            raise TooLarge(detail, limit="etcd.answer_bytes_max", max=allowed)
        if (
            byte_count > SMALL_BYTES
            and backend.answers.held_bytes - byte_count >= backend.limits.answers_bytes_max
        ):
            raise Overloaded("this node holds too many bytes of answers", limit="answers_bytes_max")


def _bytes_of(rows: list[Packed]) -> int:
    return sum(len(row[0]) + len(row[1]) for row in rows)
