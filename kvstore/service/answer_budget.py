"""Bounds the memory of values that have been read for answers and are not sent yet."""

from typing import Final

from kvstore.base.config import Limits
from kvstore.errors import KvError, Overloaded, TooLarge

SMALL_BYTES: Final = 1 << 20
"""The size up to which an answer is sent in one piece and is never refused because of other answers."""


class AnswerBudget:
    """Counts the bytes that all unsent answers of this node hold."""

    def __init__(self, limits: Limits) -> None:
        self.limits = limits
        self.held_bytes = 0


class AnswerBytes:
    """The part of the budget that one answer holds. The code that sends the answer calls `hold(0)` afterwards
    to release it."""

    __slots__ = ("_budget", "count")

    def __init__(self, budget: AnswerBudget) -> None:
        self._budget = budget
        self.count = 0

    def add(self, byte_count: int) -> None:
        self.count += byte_count
        self._budget.held_bytes += byte_count

    def hold(self, byte_count: int) -> None:
        """Set the number of bytes held. An answer that is sent page by page calls this for each page."""
        self.add(byte_count - self.count)

    def refusal(self, coming_bytes: int = 0) -> KvError | None:
        """Return an error if the answer has no room for more values. `coming_bytes` is their size, if
        known."""
        limits, held_bytes = self._budget.limits, self._budget.held_bytes
        if self.count >= limits.answer_bytes_max:
            return TooLarge(
                f"the answer is full, answer_bytes_max is {limits.answer_bytes_max}: ask for this again",
                limit="answer_bytes_max",
                max=limits.answer_bytes_max,
            )
        if self.count + coming_bytes > SMALL_BYTES and held_bytes >= limits.answers_bytes_max:
            detail = f"this node holds {held_bytes} bytes of answers that are not sent yet"
            return Overloaded(detail, limit="answers_bytes_max", retry_after=1)
        return None
