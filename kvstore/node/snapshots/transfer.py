"""Settings, pacing and manifest validation shared by `sender.py` and `receiver.py`.

A snapshot is a checkpoint directory of a replica's database. The follower pulls it: first the manifest
(names, sizes and a CRC32C per chunk), then the chunks, a few at a time. The sender keeps no state per
receiver, so a lost frame, a reconnect or a repeated request only costs time. The messages are in
`wire/snapshot_messages.py`.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from kvstore.wire.snapshot_messages import SnapshotFile, SnapshotManifest

REST_FACTOR: Final = 5.0
"""While the node serves clients, a transfer spaces its disk operations by this multiple of their duration."""
REST_S_MAX: Final = 0.06
"""Upper limit of that spacing. With the default chunk size, a busy node still transfers about 4 MiB/s."""
CALLS_PER_S_MIN: Final = 20.0
"""The rate of calls from which a node counts as serving clients. Its own housekeeping stays below it."""
SAMPLE_S: Final = 0.5


class SnapshotSettings(msgspec.Struct, frozen=True):
    chunk_bytes: int = 256 << 10
    bytes_per_s: int = 64 << 20
    """A node's maximum rate for sending snapshots, and separately for fetching them."""
    window_chunks: int = 8
    """Maximum number of chunks per fetch that are requested or being written."""
    retry_s: float = 1.0
    """A request is repeated once the sender has been silent for at least this long. The wait doubles with
    each repeat, at most three times."""
    stall_s: float = 30.0
    """The time without progress after which a fetch is abandoned."""
    keep_s: float = 120.0
    """The time without a request after which the sender drops a checkpoint."""
    kept_max: int = 8
    """Maximum number of checkpoints kept for sending. Each pins disk space and a part of the log."""
    damaged_max: int = 8
    """The number of chunks with a wrong checksum at which a fetch is abandoned."""


class TransferPace:
    """Limits a transfer to `bytes_per_s`, allowing bursts of `burst_s` seconds' worth of bytes."""

    def __init__(self, bytes_per_s: int, burst_s: float = 0.05) -> None:
        self._seconds_per_byte = 1.0 / max(1, bytes_per_s)
        self._burst_s = burst_s
        self._free_at = 0.0

    def delay(self, now: float) -> float:
        """Return the seconds to wait before the next `take`, or 0."""
        return max(0.0, self._free_at - self._burst_s - now)

    def take(self, now: float, count: int) -> None:
        self._free_at = max(self._free_at, now) + count * self._seconds_per_byte

    def stretch(self, count: int, seconds: float) -> None:
        """Raise the time charged for `count` bytes, which were already taken, to at least `seconds`."""
        self._free_at += max(0.0, seconds - count * self._seconds_per_byte)


class Flow:
    """What a receiver has learned of the link from one sender. All fetches from that sender share it."""

    def __init__(self, settings: SnapshotSettings) -> None:
        self._settings = settings
        self.window_chunks = 1
        """How many chunks each fetch may request at once. It grows while chunks arrive within `retry_s`, and
        shrinks otherwise."""
        self.answered_turn = 0
        """The sequence number of the newest request that was answered. The sender answers in order, so any
        older request that is still unanswered was lost."""
        self._heard_at = self._probed_at = 0.0
        self._probe_count = 0
        self._chunk_s = 0.0
        """How long a chunk has recently taken to arrive. On a slow link that may be more than `retry_s`."""

    def on_answer(self, turn: int, asked_at: float, now: float) -> None:
        self.answered_turn = max(self.answered_turn, turn)
        # Measure the link only if no request was repeated, since the time would otherwise include a loss.
        if not self._probe_count:
            step = 1 if now - asked_at < self._settings.retry_s else -1
            self.window_chunks = min(max(1, self.window_chunks + step), self._settings.window_chunks)
            self._chunk_s = max(now - max(asked_at, self._heard_at), 0.75 * self._chunk_s)
        elif not self._chunk_s:  # the link may be slow, so wait longer before the next repeat
            self._chunk_s = self._settings.retry_s
        self._heard_at, self._probe_count = now, 0

    def on_duplicate(self, now: float) -> None:
        """Note that a chunk has arrived twice. Its request was repeated too early, so wait longer next
        time."""
        self._chunk_s = max(now - self._heard_at, self._chunk_s)
        self._heard_at, self._probe_count = now, 0

    def on_probe(self, now: float) -> None:
        self._probed_at = now
        self._probe_count += 1

    def is_silent(self, asked_at: float, now: float) -> bool:
        retry_s = self._settings.retry_s
        timeout_s = min(max(retry_s, 2 * self._chunk_s) * (1 << min(self._probe_count, 3)), 8 * retry_s)
        return now - max(asked_at, self._heard_at, self._probed_at) >= timeout_s


class Throttle:
    """Slows transfers down while the node serves clients. `call_count` returns the calls served so far.

    Disk work is timed from its submission to a thread until the loop receives the result. That includes
    waiting for the disk, a CPU and the loop, so the pause grows with whichever resource is scarce."""

    def __init__(self, call_count: Callable[[], int] = int) -> None:
        self._call_count = call_count
        self._sampled_at = 0.0
        self._counted = 0
        self._has_callers = False

    def rest_s(self, now: float, worked_s: float) -> float:
        """Return the pause after work that took `worked_s`, or 0 if the node is not serving clients."""
        if now - self._sampled_at >= SAMPLE_S:
            count = self._call_count()
            self._has_callers = count - self._counted >= CALLS_PER_S_MIN * (now - self._sampled_at)
            self._sampled_at, self._counted = now, count
        return min(REST_S_MAX, REST_FACTOR * worked_s) if self._has_callers else 0.0


def chunk_count(file_bytes: int, chunk_bytes: int) -> int:
    return -(-file_bytes // chunk_bytes)


def chunk_length(manifest: SnapshotManifest, file: SnapshotFile, chunk: int) -> int:
    return min(manifest.chunk_bytes, file.bytes - chunk * manifest.chunk_bytes)


def total_bytes(manifest: SnapshotManifest) -> int:
    return sum(file.bytes for file in manifest.files)


def manifest_problem(manifest: SnapshotManifest) -> str | None:
    """Return why the manifest is invalid, or None. Its file names come from a peer and become local paths."""
    names = [file.name for file in manifest.files]
    if len(set(names)) != len(names):
        return "a name appears twice"
    for file in manifest.files:
        if file.name in (".", "..") or any(bad in file.name for bad in ("/", "\\", "\0")):
            return f"{file.name!r} is not the name of a file"
        if len(file.chunk_crcs) != chunk_count(file.bytes, manifest.chunk_bytes):
            return f"{file.name} has {len(file.chunk_crcs)} checksums for {file.bytes} bytes"
    return None
