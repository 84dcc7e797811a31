"""What both ends of a snapshot transfer share: settings, pacing, and what a manifest may say.

A snapshot is a checkpoint directory of a tablet. The follower pulls: it asks for the manifest (names,
sizes, a CRC32C per chunk), then for chunks, a few at a time. The sender keeps no state per receiver, so
a lost frame, a reconnect or a repeated request costs nothing but time. See `sender.py`,
`receiver.py`; the messages are in `wire/snapshot_messages.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from kvstore.wire.snapshot_messages import SnapshotFile, SnapshotManifest

REST_FACTOR: Final = 5.0
"""A transfer that yields allows so many times as long for a piece of work as the work took."""
REST_S_MAX: Final = 0.06
"""After one piece of work. It leaves the busiest node about 4 MiB a second in chunks of the default size."""
CALLS_PER_S_MIN: Final = 20.0
"""A node's own housekeeping makes fewer."""
LOOK_S: Final = 0.5


class SnapshotSettings(msgspec.Struct, frozen=True):
    chunk_bytes: int = 256 << 10
    bytes_per_s: int = 64 << 20
    """What one node sends, and what it fetches, at most."""
    window_chunks: int = 8
    """Chunks one fetch has on the way or being written."""
    retry_s: float = 1.0
    """An unanswered request is repeated after this; longer each time nothing has come in between."""
    stall_s: float = 30.0
    """A fetch without progress for so long is given up."""
    keep_s: float = 120.0
    """A checkpoint that nobody has asked about for so long is dropped."""
    kept_max: int = 8
    """Checkpoints that may exist for sending at once: each pins disk space and a part of the log."""
    damaged_max: int = 8
    """Chunks with a wrong checksum after which a fetch is given up."""


class TransferPace:
    """Spreads bytes over time: at most `burst_s` of the rate at once, then evenly."""

    def __init__(self, bytes_per_s: int, burst_s: float = 0.05) -> None:
        self._seconds_per_byte = 1.0 / max(1, bytes_per_s)
        self._burst_s = burst_s
        self._free_at = 0.0

    def delay(self, now: float) -> float:
        """Seconds until something may be taken; 0: now."""
        return max(0.0, self._free_at - self._burst_s - now)

    def take(self, now: float, count: int) -> None:
        self._free_at = max(self._free_at, now) + count * self._seconds_per_byte

    def stretch(self, count: int, seconds: float) -> None:
        """Let `count` bytes that were taken already use up `seconds`, if that is longer than at the rate."""
        self._free_at += max(0.0, seconds - count * self._seconds_per_byte)


class Yielding:
    """How long transfers rest so that callers come first. `call_count` counts what this node has served.

    Work is timed from when it is handed to its thread until the loop takes the result. That includes waits
    for the disk, for a core and for the loop, so the rest grows with whichever of them callers are short of.
    """

    def __init__(self, call_count: Callable[[], int] = int) -> None:
        self._call_count = call_count
        self._looked_at = 0.0
        self._counted = 0
        self._has_callers = False

    def rest_s(self, now: float, worked_s: float) -> float:
        """The rest after a piece of work; 0 on a node without callers."""
        if now - self._looked_at >= LOOK_S:
            count = self._call_count()
            self._has_callers = count - self._counted >= CALLS_PER_S_MIN * (now - self._looked_at)
            self._looked_at, self._counted = now, count
        return min(REST_S_MAX, REST_FACTOR * worked_s) if self._has_callers else 0.0


def chunk_count(file_bytes: int, chunk_bytes: int) -> int:
    return -(-file_bytes // chunk_bytes)


def chunk_length(manifest: SnapshotManifest, file: SnapshotFile, chunk: int) -> int:
    return min(manifest.chunk_bytes, file.bytes - chunk * manifest.chunk_bytes)


def total_bytes(manifest: SnapshotManifest) -> int:
    return sum(file.bytes for file in manifest.files)


def manifest_problem(manifest: SnapshotManifest) -> str | None:
    """Why this manifest must not be followed. Names come from another machine and become paths here."""
    names = [file.name for file in manifest.files]
    if len(set(names)) != len(names):
        return "a name appears twice"
    for file in manifest.files:
        if file.name in (".", "..") or any(bad in file.name for bad in ("/", "\\", "\0")):
            return f"{file.name!r} is not the name of a file"
        if len(file.chunk_crcs) != chunk_count(file.bytes, manifest.chunk_bytes):
            return f"{file.name} has {len(file.chunk_crcs)} checksums for {file.bytes} bytes"
    return None
