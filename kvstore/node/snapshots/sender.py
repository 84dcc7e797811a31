"""Sends snapshots: keeps checkpoints for a while and answers requests for their manifests and chunks.

After `offer`, the sender owns the checkpoint's directory. It removes the directory when a newer checkpoint
arrives, after `keep_s` without requests, or when the node stops. Requests address files by their index in the
manifest, so they cannot reach other paths. All disk work runs in order in one thread ("files"), so a removal
never overtakes a read.
"""

import logging
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from kvstore.base.checksums import crc32c
from kvstore.base.runtime.promises import in_thread, sleep, warn_on_error
from kvstore.base.runtime.protocols import Lane, Runtime, Transport
from kvstore.base.runtime.turns import detach
from kvstore.files import Files, join
from kvstore.node.snapshots.transfer import (
    SnapshotSettings,
    Throttle,
    TransferPace,
    chunk_count,
    chunk_length,
)
from kvstore.raft.messages import SnapshotMeta
from kvstore.types import LogIndex, NodeId, ShardId, Term
from kvstore.wire import peer
from kvstore.wire.snapshot_messages import (
    SnapshotChunk,
    SnapshotChunkRequest,
    SnapshotFile,
    SnapshotGone,
    SnapshotManifest,
    SnapshotManifestRequest,
)

log = logging.getLogger(__name__)

WAITING_MAX = 256
"""Maximum number of queued chunk requests. Further requests are dropped, and the receiver repeats them."""


@dataclass(slots=True, eq=False)
class Checkpoint:
    """A checkpoint that peers can fetch."""

    shard: ShardId
    meta: SnapshotMeta
    directory: str
    snapshot: bytes
    used_at: float
    manifest: SnapshotManifest | None = None
    waiting_for_manifest: set[NodeId] = field(default_factory=set)
    is_dropped: bool = False
    is_replacement: bool = False
    """The shard's previous checkpoint was fetched too slowly."""


class SnapshotSender:
    """Serves checkpoints. `on_missing(shard, node)` is called when a peer requests a snapshot that is not
    available, so that the caller can offer a new one. `directory` arguments are full paths."""

    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        files: Files,
        settings: SnapshotSettings,
        on_missing: Callable[[ShardId, NodeId], None] = lambda shard, node: None,
        throttle: Throttle | None = None,
        is_disputed: Callable[[ShardId], bool] = lambda shard: False,
        has_lost_voter: Callable[[ShardId], bool] = lambda shard: False,
    ) -> None:
        self._has_lost_voter = has_lost_voter
        self._is_disputed = is_disputed
        self._runtime = runtime
        self._transport = transport
        self._files = files
        self._settings = settings
        self._on_missing = on_missing
        self._checkpoints: dict[ShardId, Checkpoint] = {}
        self._pace = TransferPace(settings.bytes_per_s)
        self._throttle = throttle or Throttle()
        self._waiting: deque[tuple[NodeId, SnapshotChunkRequest]] = deque()
        self._is_reading = False
        self._is_sweeping = False

    # ---- called by SnapshotHost ------------------------------------------------------------------

    @property
    def has_room(self) -> bool:
        """Whether an `offer` for a further shard would be accepted."""
        return len(self._checkpoints) < self._settings.kept_max or self._idlest() is not None

    def offer(self, shard: ShardId, meta: SnapshotMeta, directory: str) -> bool:
        """Take ownership of a checkpoint. If too many are in use, remove its directory and return False."""
        is_replacement = shard in self._checkpoints
        if is_replacement:
            self.drop(shard)
        elif len(self._checkpoints) >= self._settings.kept_max:
            idle = self._idlest()
            if idle is None:
                self._remove(directory)
                return False
            self.drop(idle.shard)
        offer = Checkpoint(shard, meta, directory, self._runtime.rng.randbytes(16), self._runtime.now())
        offer.is_replacement = is_replacement
        self._checkpoints[shard] = offer
        detach(self._make_manifest(offer))
        self._schedule_sweep()
        return True

    def checkpoint(self, shard: ShardId) -> SnapshotMeta | None:
        """Return the metadata of the shard's available checkpoint, which can be offered to further peers."""
        offer = self._checkpoints.get(shard)
        return offer.meta if offer is not None else None

    def pins(self) -> dict[ShardId, LogIndex]:
        """Return the log index of each shard's checkpoint. A receiver needs the entries after that index, so
        they should not be compacted while the checkpoint is kept (pitfall 18 in docs/pitfalls.md)."""
        return {shard: offer.meta.index for shard, offer in self._checkpoints.items()}

    def drop(self, shard: ShardId) -> None:
        offer = self._checkpoints.pop(shard, None)
        if offer is not None:
            offer.is_dropped = True
            self._remove(offer.directory)

    # ---- requests ----------------------------------------------------------------------------------

    def on_manifest_request(self, node: NodeId, request: SnapshotManifestRequest) -> None:
        offer = self._checkpoints.get(request.shard)
        if offer is None or (offer.meta.index, offer.meta.term) != (request.index, request.term):
            self._send(node, SnapshotGone(request.shard, request.index, request.term, b""))
            self._on_missing(request.shard, node)
            return
        offer.used_at = self._runtime.now()
        if offer.manifest is None:
            offer.waiting_for_manifest.add(node)
        else:
            self._send_manifest(node, offer.manifest)

    def on_chunk_request(self, node: NodeId, request: SnapshotChunkRequest) -> None:
        if self._find(request) is None:
            self._gone(node, request)
            return
        job = (node, request)
        if job not in self._waiting and len(self._waiting) < WAITING_MAX:
            self._waiting.append(job)
            self._read_next()

    def _find(
        self, request: SnapshotChunkRequest
    ) -> tuple[Checkpoint, SnapshotManifest, SnapshotFile] | None:
        offer = self._checkpoints.get(request.shard)
        if offer is None or offer.snapshot != request.snapshot or offer.manifest is None:
            return None
        if request.file >= len(offer.manifest.files):
            return None
        file = offer.manifest.files[request.file]
        return (offer, offer.manifest, file) if request.chunk < len(file.chunk_crcs) else None

    def _read_next(self) -> None:
        """Read the next requested chunk. Only one read runs at a time, because the rate limit covers the
        whole node, and more reads would delay the receiver's writes in the same thread."""
        if self._is_reading or not self._waiting:
            return
        now = self._runtime.now()
        if (delay := self._pace.delay(now)) > 0:
            self._is_reading = True
            self._runtime.call_later(delay, self._paced)
            return
        node, request = self._waiting.popleft()
        found = self._find(request)
        if found is None:
            self._gone(node, request)
            self._read_next()
            return
        offer, manifest, file = found
        offer.used_at = now
        path = join(offer.directory, file.name)
        offset, length = request.chunk * manifest.chunk_bytes, chunk_length(manifest, file, request.chunk)
        self._pace.take(now, length)
        self._is_reading = True
        self._runtime.in_thread(
            lambda: _read(self._files, path, offset, length),
            lambda content, error: self._read(node, request, offer, now, content, error),
            thread="files",
        )

    def _paced(self) -> None:
        self._is_reading = False
        self._read_next()

    def _read(
        self,
        node: NodeId,
        request: SnapshotChunkRequest,
        offer: Checkpoint,
        begun_at: float,
        content: bytes,
        error: BaseException | None,
    ) -> None:
        self._is_reading = False
        if error is not None:
            self._fail(offer, error)
        elif not offer.is_dropped:
            self._send(
                node,
                SnapshotChunk(request.shard, request.snapshot, request.file, request.chunk, content),
            )
            self._pace.stretch(len(content), self._rest_s(begun_at))
        self._read_next()

    def _gone(self, node: NodeId, request: SnapshotChunkRequest) -> None:
        self._send(node, SnapshotGone(request.shard, LogIndex(0), Term(0), request.snapshot))

    # ---- the manifest ------------------------------------------------------------------------------

    async def _make_manifest(self, offer: Checkpoint) -> None:
        """Checksum one file per job, so that other work for the same thread can run in between."""
        runtime, chunk_bytes, files = self._runtime, self._settings.chunk_bytes, []
        try:
            names = await in_thread(runtime, partial(self._files.list, offer.directory), thread="files")
            for name in sorted(names):
                if offer.is_dropped:
                    return
                begun_at = runtime.now()
                describe = partial(_describe, self._files, join(offer.directory, name), name, chunk_bytes)
                files.append(await in_thread(runtime, describe, thread="files"))
                await sleep(runtime, self._rest_s(begun_at))
        except Exception as error:  # noqa: BLE001 - whatever the cause, the checkpoint is withdrawn
            self._fail(offer, error)
        if not offer.is_dropped:
            self._complete(offer, files)

    def _complete(self, offer: Checkpoint, files: list[SnapshotFile]) -> None:
        offer.manifest = SnapshotManifest(
            offer.shard, offer.snapshot, offer.meta, self._settings.chunk_bytes, tuple(files)
        )
        offer.used_at = self._runtime.now()
        for node in sorted(offer.waiting_for_manifest):
            self._send_manifest(node, offer.manifest)
        offer.waiting_for_manifest.clear()

    # ---- helpers ---------------------------------------------------------------------------------

    def _rest_s(self, begun_at: float) -> float:
        """All transfers share one pace, so none pauses for clients while one of them is urgent."""
        now, offers = self._runtime.now(), self._checkpoints.values()
        if any(each.is_replacement or self._has_lost_voter(each.shard) for each in offers):
            return 0.0
        return self._throttle.rest_s(now, now - begun_at)

    def _fail(self, offer: Checkpoint, error: BaseException) -> None:
        if offer.is_dropped:
            return
        log.warning("shard=%d snapshot index=%d cannot be read: %s", offer.shard, offer.meta.index, error)
        for node in offer.waiting_for_manifest:
            self._send(node, SnapshotGone(offer.shard, offer.meta.index, offer.meta.term, b""))
        self.drop(offer.shard)

    def _send_manifest(self, node: NodeId, manifest: SnapshotManifest) -> None:
        self._send(node, replace(manifest, is_disputed=self._is_disputed(manifest.shard)))

    def _send(self, node: NodeId, message: peer.PeerMessage) -> None:
        self._transport.send(node, Lane.SNAPSHOT, peer.encode([message]))

    def _remove(self, directory: str) -> None:
        removed = warn_on_error(log, f"checkpoint {directory} could not be removed")
        self._runtime.in_thread(lambda: self._files.remove_tree(directory), removed, thread="files")

    def _idlest(self) -> Checkpoint | None:
        """Return the least recently used checkpoint, if it has been idle long enough to be evicted."""
        idle_since = self._runtime.now() - self._settings.stall_s
        idle = [offer for offer in self._checkpoints.values() if offer.used_at < idle_since]
        return min(idle, key=lambda offer: offer.used_at, default=None)

    def _schedule_sweep(self) -> None:
        if not self._is_sweeping:
            self._is_sweeping = True
            self._runtime.call_later(self._settings.keep_s / 4, self._sweep)

    def _sweep(self) -> None:
        self._is_sweeping = False
        unused_since = self._runtime.now() - self._settings.keep_s
        wanted = {request.shard for _node, request in self._waiting}
        for offer in list(self._checkpoints.values()):
            if offer.used_at <= unused_since and offer.shard not in wanted:
                log.info("shard=%d snapshot index=%d dropped: unused", offer.shard, offer.meta.index)
                self.drop(offer.shard)
        if self._checkpoints:
            self._schedule_sweep()


def _describe(files: Files, path: str, name: str, chunk_bytes: int) -> SnapshotFile:
    count = files.byte_count(path)
    with closing(files.open(path)) as file:
        crcs = tuple(
            crc32c(file.read_at(chunk * chunk_bytes, chunk_bytes))
            for chunk in range(chunk_count(count, chunk_bytes))
        )
    return SnapshotFile(name, count, crcs)


def _read(files: Files, path: str, offset: int, length: int) -> bytes:
    with closing(files.open(path)) as file:
        return file.read_at(offset, length)
