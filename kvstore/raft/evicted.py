"""What a replica remembers of the entries that are only on its disk: their terms and their sizes."""

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Final, NamedTuple

from kvstore.types import LogIndex, Term

SPAN_BYTES: Final = 1 << 20
"""A smaller span is merged with the next one of its term, so that the number of spans stays small."""


class Run(NamedTuple):
    """Successive entries of one term."""

    first: LogIndex
    last: LogIndex
    term: Term
    byte_count: int


class _Span(NamedTuple):
    """The entries after the previous span, up to `last`."""

    last: LogIndex
    term: Term
    position: int


_last_of, _term_of = attrgetter("last"), attrgetter("term")


class Evicted:
    """Describes the entries from a log's base to `last`. An entry's *position* is the size of the log up to
    it, counted from some earlier entry. Inside a span it is an estimate."""

    __slots__ = ("_spans",)

    def __init__(self, base_index: LogIndex, base_term: Term) -> None:
        self._spans = [_Span(base_index, base_term, 0)]

    def add(self, last: LogIndex, term: Term, position: int) -> None:
        spans = self._spans
        if len(spans) > 1 and spans[-1].term == term and spans[-1].position - spans[-2].position < SPAN_BYTES:
            spans.pop()
        spans.append(_Span(last, term, position))

    def start_at(self, index: LogIndex) -> None:
        """Make the entry at `index` the base."""
        base = _Span(index, self.term_at(index), self.position_of(index))
        self._spans[: bisect_right(self._spans, index, key=_last_of)] = [base]

    def term_at(self, index: int) -> Term:
        return self._spans[bisect_left(self._spans, index, key=_last_of)].term

    def position_of(self, index: int) -> int:
        number = bisect_left(self._spans, index, key=_last_of)
        span = self._spans[number]
        if span.last == index:
            return span.position
        before = self._spans[number - 1]
        return before.position + (span.position - before.position) * (index - before.last) // (
            span.last - before.last
        )

    def last_at_or_below_term(self, index: int, term: Term) -> LogIndex:
        """Return the last entry at or below `index` whose term is at most `term`, or else the base."""
        span = self._spans[max(0, bisect_right(self._spans, term, key=_term_of) - 1)]
        return LogIndex(max(min(span.last, index), self._spans[0].last))

    def term_starts(self) -> list[tuple[LogIndex, Term]]:
        """Return the first index and the term of each span."""
        spans = self._spans
        return [
            (LogIndex(before.last + 1), span.term) for before, span in zip(spans, spans[1:], strict=False)
        ]
