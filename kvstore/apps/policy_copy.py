"""The policies as a program knows them: a copy that follows their documents. Pure."""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.client.changes import Change, Delete, Expire, Put, Resynced
from kvstore.errors import InvalidArgument
from kvstore.limiter.matching import Rule
from kvstore.limiter.policy import parse_policy

PREFIX: Final = "_limits/"


class PolicyCopy:
    def __init__(self) -> None:
        self.rules: dict[str, Rule] = {}
        self.is_whole = False
        """Whether it has been read once."""
        self.is_followed = False
        """Whether changes still reach it."""
        self._unread: set[str] = set()

    @property
    def is_understood(self) -> bool:
        """False if it may be out of date, or a later release has written something that only the cluster
        can judge."""
        return self.is_followed and not self._unread

    def learn(self, change: Change) -> None:
        match change:
            case Resynced(items):
                self.rules, self._unread, self.is_whole = {}, set(), True
                self.is_followed = True
                for item in items:
                    self._put(item.key, item.value, item.revision)
            case Put(key, value, revision):
                self._put(key, value, revision)
            case Delete(key) | Expire(key):
                name = _name(key)
                self.rules.pop(name, None)
                self._unread.discard(name)

    def _put(self, key: bytes, value: bytes, revision: int) -> None:
        name = _name(key)
        try:
            self.rules[name] = Rule(name, parse_policy(msgspec.json.decode(value)), revision)
            self._unread.discard(name)
        except (InvalidArgument, msgspec.DecodeError):
            self.rules.pop(name, None)
            self._unread.add(name)


def _name(key: bytes) -> str:
    return key.decode("utf-8", "replace").removeprefix(PREFIX)
