"""Bounds the memory of all gRPC connections together: their partial requests and their unsent answers."""

from __future__ import annotations

from typing import Protocol


class Holder(Protocol):
    held_bytes: int

    def drop(self, reason: str) -> None:
        """Close the connection, and call `HeldBytes.remove`."""


class HeldBytes:
    """Above `bytes_max`, the connection that holds most is dropped."""

    def __init__(self, bytes_max: int) -> None:
        self.total = 0
        self._bytes_max = bytes_max
        self._holders: dict[Holder, None] = {}

    def add(self, holder: Holder) -> None:
        self._holders[holder] = None

    def remove(self, holder: Holder) -> None:
        del self._holders[holder]
        self.total -= holder.held_bytes

    def change(self, count: int) -> None:
        self.total += count
        while count > 0 and self.total > self._bytes_max:
            largest = max(self._holders, key=lambda each: each.held_bytes)
            largest.drop(f"partial requests and unread answers take more than {self._bytes_max} bytes")
