"""Remembers the keys of the HTTP API that one log entry both created and deleted. Redis' WATCH needs them.

The history has no trace of them, because an HTTP watch must not see the deletion of a key that never existed.
This record is only in memory, so applying an op must never depend on it.
"""

from itertools import takewhile
from typing import Final

from kvstore.spans import Spans

KEYS_MAX: Final = 1000


class TransientKeys:
    def __init__(self, revision: int) -> None:
        self._known_after = revision
        self._revisions: dict[bytes, int] = {}
        """The revision at which each key was created and deleted, oldest first."""

    def add(self, key: bytes, revision: int) -> None:
        self._revisions.pop(key, None)
        self._revisions[key] = revision
        if len(self._revisions) > KEYS_MAX:
            self._known_after = self._revisions.pop(next(iter(self._revisions)))

    def may_have_existed(self, key: bytes, since: int) -> bool:
        """Whether the key came and went after the revision `since`. True if that is not known."""
        return self._revisions.get(key, self._known_after) > since

    def may_have_had_any(self, spans: Spans, since: int) -> bool:
        """Like `may_have_existed`, for any key of the spans."""
        recent = takewhile(lambda key: self._revisions[key] > since, reversed(self._revisions))
        return self._known_after > since or bool(spans.among(recent))
