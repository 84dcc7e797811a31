"""Receives snapshots: fetches a checkpoint, chunk by chunk, into a new directory.

The directory becomes a replica's database only when `SnapshotHost` records it in the log (pitfall 36 in
docs/pitfalls.md). So this code never touches live data, and a crash leaves only an unused directory. Each
chunk is verified against the manifest before it is written. That proves only that it is what the sender has
read, so the synced directory is verified as a database too, before `on_complete`.

A fetch tolerates reconnects and lost, duplicated or reordered frames. A newer offer supersedes an older
fetch. If the sender drops the snapshot, the fetched chunks are kept until the next offer, and files that are
identical in the new snapshot are not fetched again (pitfall 18).
"""

import logging
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial

from kvstore.base.checksums import crc32c
from kvstore.base.runtime.promises import warn_on_error
from kvstore.base.runtime.protocols import Lane, Runtime, Timer, Transport
from kvstore.base.runtime.turns import detach
from kvstore.errors import DiskFull, Fatal, Unavailable
from kvstore.files import Files, is_full, join, parent
from kvstore.node.scrub.reading import is_damage
from kvstore.node.snapshots.transfer import (
    Flow,
    SnapshotSettings,
    Throttle,
    TransferPace,
    chunk_length,
    manifest_problem,
    total_bytes,
)
from kvstore.raft.messages import Configuration, SnapshotMeta
from kvstore.store.engine.interface import IncompleteCopy
from kvstore.types import NodeId, ShardId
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

type ChunkId = tuple[int, int]
"""The index of a file in the manifest, and the index of a chunk in that file."""

FREE_BYTES_MIN = 64 << 20
"""Disk space that must remain free after the snapshot has been fetched."""
SYNC_EVERY_BYTES = 1 << 20
"""The number of bytes after which a file being fetched is synced. One huge sync at the end would delay the
log's syncs."""


class Fetch:
    """The state of one shard's transfer. `round` counts the manifests received, so that disk work begun for
    an earlier manifest can be ignored when it finishes."""

    def __init__(
        self, shard: ShardId, source: NodeId, meta: SnapshotMeta, directory: str, now: float
    ) -> None:
        self.shard = shard
        self.source = source
        self.meta = meta
        self.directory = directory
        self.manifest: SnapshotManifest | None = None
        """The manifest of the snapshot `meta`, once it has arrived."""
        self.leftovers: tuple[SnapshotManifest, set[ChunkId]] | None = None
        """The manifest and the written chunks of an earlier snapshot that was fetched into this directory."""
        self.created: set[str] = set()
        """Holds the directory's path once this fetch, or an earlier fetch that it continues, has created the
        directory. Only then may the directory be removed. The two fetches share one set, because the earlier
        fetch's disk work may still be queued."""
        self.is_prepared = False
        """The directory exists and holds only the files in the manifest."""
        self.is_gone = False
        """The sender has dropped the snapshot, so the fetch waits for the next offer."""
        self.is_successor = False
        """An earlier fetch was superseded, most likely because it was too slow for the shard's write rate."""
        self.is_for_learner = False
        self.is_finishing = False
        self.is_over = False
        self.round = 0
        self.missing: deque[ChunkId] = deque()
        self.asked: dict[ChunkId, tuple[int, float]] = {}
        """For each requested chunk that has not arrived: the request's sequence number (its *turn*), and when
        it was sent."""
        self.writing: set[ChunkId] = set()
        self.written: set[ChunkId] = set()
        self.bytes_done = 0
        self.manifest_at = now
        self.bytes_reused = 0
        """The part of `bytes_done` that was already on disk when the manifest arrived."""
        self.damaged = 0
        self.turn = 0
        """The sequence number of this fetch's last request. Fetches take turns, to share the rate limit."""
        self.manifest_asked_at = -1e9
        self.progress_at = now
        self.timeouts = 0

    @property
    def on_the_way(self) -> int:
        return len(self.asked) + len(self.writing)

    @property
    def bytes_left(self) -> int:
        return 0 if self.manifest is None else total_bytes(self.manifest) - self.bytes_done

    @property
    def waits_for_pace(self) -> bool:
        return self.is_prepared and not self.is_gone and bool(self.missing) and not self.on_the_way

    def progress(self, now: float) -> peer.SnapshotFetch:
        """The remaining time is estimated from the rate so far, and is None until a chunk has arrived."""
        total = total_bytes(self.manifest) if self.manifest is not None else 0
        fetched, elapsed_s = self.bytes_done - self.bytes_reused, now - self.manifest_at
        left_ms = round(1000 * elapsed_s * (total - self.bytes_done) / fetched) if fetched else None
        return peer.SnapshotFetch(self.shard, self.bytes_done, total, left_ms)

    def on_disk(self) -> tuple[SnapshotManifest, set[ChunkId]] | None:
        """Return the chunks that are in the directory, with the manifest that their ids refer to."""
        return (self.manifest, self.written) if self.manifest is not None else self.leftovers


class _NoRoom(OSError):
    """The snapshot is larger than the free space allows."""


class SnapshotReceiver:
    """Fetches snapshots. `on_complete(shard, meta, directory)` hands over a finished directory.
    `on_failed(shard, reason, lacks_room)` reports an abandoned fetch, whose directory is removed. The leader
    repeats its offer, which starts a new fetch. A fetch also ends once `is_needed(shard, meta)` is false.

    `verify(shard, directory, is_wanted)` raises Fatal, DiskFull or Unavailable if the copy must not be used.
    `on_damaged(shard, node)` reports that a node's snapshot has a wrong checksum. A manifest is ignored,
    and so requested again, unless `accepts(manifest)`. The space of `kept_log_bytes()` counts as free,
    because the log gives it up while the disk fills."""

    def __init__(
        self,
        runtime: Runtime,
        transport: Transport,
        files: Files,
        settings: SnapshotSettings,
        on_complete: Callable[[ShardId, SnapshotMeta, str], None],
        on_failed: Callable[[ShardId, str, bool], None] = lambda shard, reason, lacks_room: None,
        throttle: Throttle | None = None,
        is_needed: Callable[[ShardId, SnapshotMeta], bool] = lambda shard, meta: True,
        *,
        verify: Callable[[ShardId, str, Callable[[], bool]], Awaitable[object]],
        on_damaged: Callable[[ShardId, NodeId], None],
        accepts: Callable[[SnapshotManifest], bool] = lambda manifest: True,
        kept_log_bytes: Callable[[], int] = int,
        has_lost_voter: Callable[[Configuration], bool] = lambda configuration: False,
    ) -> None:
        self._has_lost_voter = has_lost_voter
        self._kept_log_bytes = kept_log_bytes
        self._accepts = accepts
        self._verify = verify
        self._report_damage = on_damaged
        self._is_needed = is_needed
        self._runtime = runtime
        self._transport = transport
        self._files = files
        self._settings = settings
        self._on_complete = on_complete
        self._on_failed = on_failed
        self._fetches: dict[ShardId, Fetch] = {}
        self._flows: dict[NodeId, Flow] = defaultdict(partial(Flow, settings))
        self._pace = TransferPace(settings.bytes_per_s)
        self._throttle = throttle or Throttle()
        self._written_at = 0.0
        self._turn = 0
        self._sweep_s = settings.retry_s / 2
        self._sweep_timer: Timer | None = None
        self._pump_timer: Timer | None = None
        self.bytes_received = 0

    # ---- called by SnapshotHost ------------------------------------------------------------------

    def fetch(
        self,
        shard: ShardId,
        source: NodeId,
        meta: SnapshotMeta,
        directory: str,
        *,
        is_for_learner: bool = False,
    ) -> None:
        """Fetch the snapshot `meta` from `source` into `directory`, a full path that was never used.

        Call this for every offer. A repeated offer has no effect, except to resume a fetch whose snapshot the
        sender had dropped. If the shard has a fetch already, its directory is used instead of `directory`."""
        now = self._runtime.now()
        current = self._fetches.get(shard)
        if current is None:
            self._fetches[shard] = Fetch(shard, source, meta, directory, now)
        elif current.is_finishing:
            return
        elif (current.source, current.meta) != (source, meta):
            # Ignore a delayed offer of an older snapshot, unless the sender has lost the current one, as
            # after a restart.
            if current.source == source and meta.index < current.meta.index and not current.is_gone:
                return
            log.info("shard=%d snapshot index=%d is superseded by %d", shard, current.meta.index, meta.index)
            self._fetches[shard] = self._successor(current, source, meta)
        elif not current.is_gone:
            return
        fetch = self._fetches[shard]
        fetch.is_gone, fetch.is_for_learner = False, is_for_learner
        self._ask_manifest(fetch)
        self._schedule_sweep()

    def cancel(self, shard: ShardId) -> None:
        """Stop fetching and remove the directory, because the replica has caught up or was destroyed."""
        fetch = self._fetches.pop(shard, None)
        if fetch is not None:
            self._discard(fetch)

    def cancel_from(self, shard: ShardId, source: NodeId, unless_disputed: bool) -> None:
        """With `unless_disputed`, only cancel a fetch that has accepted a manifest as undisputed."""
        fetch = self._fetches.get(shard)
        if fetch is None or fetch.source != source:
            return
        if not unless_disputed or (fetch.manifest is not None and not fetch.manifest.is_disputed):
            self.cancel(shard)

    def is_urgent(self, shard: ShardId) -> bool:
        """Whether the shard's fetch must not pause for clients."""
        fetch = self._fetches.get(shard)
        return fetch is not None and (fetch.is_successor or self._has_lost_voter(fetch.meta.configuration))

    def under_way(self) -> tuple[peer.SnapshotFetch, ...]:
        return tuple(self._fetches[shard].progress(self._runtime.now()) for shard in sorted(self._fetches))

    # ---- the manifest ------------------------------------------------------------------------------

    def on_manifest(self, node: NodeId, manifest: SnapshotManifest) -> None:
        fetch = self._fetches.get(manifest.shard)
        if fetch is None or fetch.source != node or fetch.meta != manifest.meta or fetch.is_finishing:
            return
        if fetch.manifest is not None and fetch.manifest.snapshot == manifest.snapshot:
            return
        if (problem := manifest_problem(manifest)) is not None:
            self._fail(fetch, f"manifest of node {node} is refused: {problem}")
            return
        if not self._accepts(manifest):
            return
        kept = _reusable_chunks(fetch, manifest)
        fetch.manifest = manifest
        fetch.is_prepared = False
        fetch.round += 1
        fetch.asked.clear()
        fetch.writing.clear()
        fetch.written = kept
        fetch.bytes_done = sum(chunk_length(manifest, manifest.files[file], chunk) for file, chunk in kept)
        fetch.manifest_at, fetch.bytes_reused = self._runtime.now(), fetch.bytes_done
        fetch.missing = deque(
            (number, chunk)
            for number, file in enumerate(manifest.files)
            for chunk in range(len(file.chunk_crcs))
            if (number, chunk) not in kept
        )
        self._note_progress(fetch)
        keep = {manifest.files[file].name for file, _chunk in kept}
        needed = sum(each.bytes_left for each in self._fetches.values())  # The others take room too.
        prepare = partial(_prepare, self._files, fetch, manifest, keep, needed, self._kept_log_bytes())
        self._run(fetch, prepare, lambda: self._prepared(fetch))

    def _prepared(self, fetch: Fetch) -> None:
        fetch.is_prepared = True
        self._pump()
        self._finish_if_complete(fetch)

    def _ask_manifest(self, fetch: Fetch) -> None:
        fetch.manifest_asked_at = self._runtime.now()
        meta = fetch.meta
        self._send(fetch.source, [SnapshotManifestRequest(fetch.shard, meta.index, meta.term)])

    def on_gone(self, node: NodeId, gone: SnapshotGone) -> None:
        fetch = self._fetches.get(gone.shard)
        if fetch is None or fetch.source != node or fetch.is_finishing:
            return
        manifest = fetch.manifest
        if gone.snapshot:
            is_this = manifest is not None and manifest.snapshot == gone.snapshot
        else:
            is_this = (fetch.meta.index, fetch.meta.term) == (gone.index, gone.term)
        if is_this and not fetch.is_gone:
            log.info("shard=%d snapshot index=%d is gone at node=%s", fetch.shard, fetch.meta.index, node)
            fetch.is_gone = True
            fetch.missing.extendleft(fetch.asked)
            fetch.asked.clear()

    # ---- chunks ------------------------------------------------------------------------------------

    def on_chunk(self, node: NodeId, chunk: SnapshotChunk) -> None:
        fetch = self._fetches.get(chunk.shard)
        chunk_id = (chunk.file, chunk.chunk)
        now = self._runtime.now()
        if fetch is None or fetch.source != node or fetch.manifest is None or chunk_id not in fetch.asked:
            if node in self._flows:
                self._flows[node].on_duplicate(now)
            return
        manifest = fetch.manifest
        if manifest.snapshot != chunk.snapshot:
            return
        file = manifest.files[chunk.file]
        self._flows[node].on_answer(*fetch.asked.pop(chunk_id), now)
        for other in self._fetches.values():
            if other.source == node and (other.asked or other.manifest is None) and not other.is_gone:
                # That fetch has not stalled: its answers were queued behind this chunk.
                other.progress_at = now
        if (
            len(chunk.content) != chunk_length(manifest, file, chunk.chunk)
            or crc32c(chunk.content) != file.chunk_crcs[chunk.chunk]
        ):
            self._on_damaged(fetch, chunk_id, file)
            return
        self.bytes_received += len(chunk.content)
        self._write(fetch, chunk_id, file, chunk.content)
        self._pump()

    def _on_damaged(self, fetch: Fetch, chunk_id: ChunkId, file: SnapshotFile) -> None:
        fetch.damaged += 1
        log.warning("shard=%d chunk %d of %s arrived damaged", fetch.shard, chunk_id[1], file.name)
        if fetch.damaged >= self._settings.damaged_max:
            self._fail(fetch, f"node {fetch.source} sent {fetch.damaged} damaged chunks")
            self._report_damage(fetch.shard, fetch.source)
            return
        fetch.missing.append(chunk_id)
        self._pump()

    def _write(self, fetch: Fetch, chunk_id: ChunkId, file: SnapshotFile, content: bytes) -> None:
        assert fetch.manifest is not None
        fetch.writing.add(chunk_id)
        path = join(fetch.directory, file.name)
        offset = chunk_id[1] * fetch.manifest.chunk_bytes
        queued_at = self._runtime.now()

        def written() -> None:
            now = self._runtime.now()
            if not any(map(self.is_urgent, self._fetches)):  # All fetches share one pace.
                # Do not count the time that this write spent queued behind other chunks.
                worked_s = now - max(queued_at, self._written_at)
                self._pace.stretch(len(content), self._throttle.rest_s(now, worked_s))
            self._written_at = now
            fetch.writing.discard(chunk_id)
            fetch.written.add(chunk_id)
            fetch.bytes_done += len(content)
            self._note_progress(fetch)
            self._pump()
            self._finish_if_complete(fetch)

        self._run(fetch, lambda: _write(self._files, path, offset, content), written)

    def _pump(self) -> None:
        """Request as many chunks as the rate limit allows."""
        now = self._runtime.now()
        requests: dict[NodeId, list[peer.PeerMessage]] = {}
        while (fetch := self._next_fetch()) is not None:
            if (delay := self._pace.delay(now)) > 0:
                self._pump_later(delay)
                break
            manifest = fetch.manifest
            assert manifest is not None
            chunk_id = fetch.missing.popleft()
            self._turn += 1
            fetch.asked[chunk_id] = self._turn, now
            fetch.turn = self._turn
            self._pace.take(now, chunk_length(manifest, manifest.files[chunk_id[0]], chunk_id[1]))
            request = SnapshotChunkRequest(fetch.shard, manifest.snapshot, *chunk_id)
            requests.setdefault(fetch.source, []).append(request)
        for node, batch in requests.items():
            self._send(node, batch)

    def _next_fetch(self) -> Fetch | None:
        """The fetch that has waited longest. Only one learner takes turns, so that it is verified and
        compared while the next one's files travel. Shards that have lost a voter go first, then the
        smallest."""

        def rank(fetch: Fetch) -> tuple[bool, int]:
            return not self._has_lost_voter(fetch.meta.configuration), len(fetch.missing)

        able = [
            fetch
            for fetch in self._fetches.values()
            if fetch.is_prepared
            and not fetch.is_gone
            and fetch.missing
            and fetch.on_the_way < self._flows[fetch.source].window_chunks
        ]
        learning = sorted((each for each in able if each.is_for_learner), key=rank)
        voting = [each for each in able if not each.is_for_learner]
        return min(voting + learning[:1], key=lambda each: each.turn, default=None)

    def _pump_later(self, delay_s: float) -> None:
        if self._pump_timer is None:
            self._pump_timer = self._runtime.call_later(delay_s, self._pump_now)

    def _pump_now(self) -> None:
        self._pump_timer = None
        self._pump()

    # ---- finishing -------------------------------------------------------------------------------

    def _finish_if_complete(self, fetch: Fetch) -> None:
        if fetch.missing or fetch.asked or fetch.writing or not fetch.is_prepared or fetch.is_finishing:
            return
        assert fetch.manifest is not None
        fetch.is_finishing = True
        names = [file.name for file in fetch.manifest.files]
        self._run(
            fetch,
            lambda: _sync(self._files, fetch.directory, names),
            lambda: detach(self._verify_and_finish(fetch)),
        )

    async def _verify_and_finish(self, fetch: Fetch) -> None:
        try:
            await self._verify(fetch.shard, fetch.directory, lambda: not fetch.is_over)
        except (Unavailable, DiskFull, Fatal) as error:
            if not fetch.is_over:
                self._fail(fetch, f"the copy from node {fetch.source} cannot be used: {error}")
                if is_damage(error) or isinstance(error, IncompleteCopy):
                    self._report_damage(fetch.shard, fetch.source)
        if not fetch.is_over:
            self._finished(fetch)

    def _finished(self, fetch: Fetch) -> None:
        del self._fetches[fetch.shard]
        fetch.is_over = True
        log.info(
            "shard=%d snapshot index=%d term=%d fetched bytes=%d",
            fetch.shard,
            fetch.meta.index,
            fetch.meta.term,
            fetch.bytes_done,
        )
        self._on_complete(fetch.shard, fetch.meta, fetch.directory)

    def _fail(self, fetch: Fetch, reason: str, *, lacks_room: bool = False) -> None:
        log.warning("shard=%d snapshot index=%d given up: %s", fetch.shard, fetch.meta.index, reason)
        del self._fetches[fetch.shard]
        self._discard(fetch)
        self._on_failed(fetch.shard, reason, lacks_room)

    def _discard(self, fetch: Fetch) -> None:
        """Remove the fetch's directory, after any of its disk work that is still queued."""
        fetch.is_over = True
        directory = fetch.directory

        def remove() -> None:
            if directory in fetch.created:
                self._files.remove_tree(directory)

        removed = warn_on_error(log, f"debris {directory} could not be removed")
        self._runtime.in_thread(remove, removed, thread="files")

    def _successor(self, fetch: Fetch, source: NodeId, meta: SnapshotMeta) -> Fetch:
        """Start a fetch of another snapshot in the same directory. `on_manifest` decides what is reused."""
        fetch.is_over = True
        successor = Fetch(fetch.shard, source, meta, fetch.directory, self._runtime.now())
        successor.leftovers = fetch.on_disk()
        successor.created = fetch.created
        successor.is_successor = True
        return successor

    # ---- timeouts --------------------------------------------------------------------------------

    def _schedule_sweep(self) -> None:
        if self._sweep_timer is None and self._fetches:
            self._sweep_timer = self._runtime.call_later(self._sweep_s, self._sweep)

    def _sweep(self) -> None:
        self._sweep_timer = None
        now = self._runtime.now()
        for fetch in list(self._fetches.values()):
            if fetch.is_finishing:
                self._keep_alive(fetch, now)
            elif not self._is_needed(fetch.shard, fetch.meta):
                self.cancel(fetch.shard)
            elif now - fetch.progress_at > self._settings.stall_s:
                self._fail(fetch, f"no progress for {self._settings.stall_s:g} s")
            elif not fetch.is_gone:
                self._retry(fetch, now)
        self._pump()
        for source in list(self._flows):
            self._probe_if_silent(source, now)
        self._schedule_sweep()

    def _retry(self, fetch: Fetch, now: float) -> None:
        timeout_s = self._settings.retry_s * 2 ** min(fetch.timeouts, 3)
        if fetch.manifest is None:
            if now - fetch.manifest_asked_at >= timeout_s:
                fetch.timeouts += 1
                self._ask_manifest(fetch)
            return
        if fetch.waits_for_pace:
            # The fetch is waiting for our own rate limit, so this time does not count as a stall.
            fetch.progress_at = min(now, fetch.progress_at + self._sweep_s)
            self._keep_alive(fetch, now)
            return
        for chunk_id, (turn, asked_at) in list(fetch.asked.items()):
            if turn < self._flows[fetch.source].answered_turn and now - asked_at >= self._settings.retry_s:
                del fetch.asked[chunk_id]
                fetch.missing.appendleft(chunk_id)

    def _probe_if_silent(self, source: NodeId, now: float) -> None:
        """If the sender has gone silent, repeat only the newest request. Its answer shows which others are
        lost, and if the link is merely slow, just one chunk travels twice."""
        fetches = [fetch for fetch in self._fetches.values() if fetch.source == source]
        asked = [(when, fetch.shard, chunk_id) for fetch in fetches for chunk_id, when in fetch.asked.items()]
        if not fetches:
            del self._flows[source]
        elif asked:
            (_turn, asked_at), shard, chunk_id = max(asked)
            manifest, flow = self._fetches[shard].manifest, self._flows[source]
            if manifest is not None and flow.is_silent(asked_at, now):
                flow.on_probe(now)
                self._send(source, [SnapshotChunkRequest(shard, manifest.snapshot, *chunk_id)])

    def _keep_alive(self, fetch: Fetch, now: float) -> None:
        """Request the manifest now and then, or the sender would drop the snapshot and the log after it."""
        if now - fetch.manifest_asked_at >= self._settings.keep_s / 4:
            self._ask_manifest(fetch)

    def _note_progress(self, fetch: Fetch) -> None:
        fetch.progress_at = self._runtime.now()
        fetch.timeouts = 0

    # ---- helpers ---------------------------------------------------------------------------------

    def _run(self, fetch: Fetch, work: Callable[[], None], then: Callable[[], None]) -> None:
        """Run disk work in a thread, then call `then`, unless the fetch has ended or has a new manifest."""
        number = fetch.round

        def done(_result: object, error: BaseException | None) -> None:
            if fetch.is_over or fetch.round != number:
                return
            if error is None:
                then()
            elif isinstance(error, OSError):
                full = "the disk is full: " if is_full(error) else ""
                self._fail(fetch, f"{full}{error}", lacks_room=isinstance(error, _NoRoom))
            else:
                raise error

        self._runtime.in_thread(work, done, thread="files")

    def _send(self, node: NodeId, messages: list[peer.PeerMessage]) -> None:
        self._transport.send(node, Lane.SNAPSHOT, peer.encode(messages))


def _reusable_chunks(fetch: Fetch, manifest: SnapshotManifest) -> set[ChunkId]:
    """Return the chunks on disk whose files are identical in `manifest`, with their ids in that manifest."""
    on_disk = fetch.on_disk()
    if on_disk is None or on_disk[0].chunk_bytes != manifest.chunk_bytes:
        return set()
    earlier, written = on_disk
    now_at = {file: number for number, file in enumerate(manifest.files)}
    return {
        (now_at[earlier.files[number]], chunk) for number, chunk in written if earlier.files[number] in now_at
    }


def _prepare(
    files: Files, fetch: Fetch, manifest: SnapshotManifest, keep: set[str], needed: int, spare_bytes: int
) -> None:
    """Create the directory with an empty file for each manifest entry, leaving the files in `keep` alone."""
    directory = fetch.directory
    if directory not in fetch.created:
        if files.exists(directory):
            raise FileExistsError(f"{directory} exists: a snapshot is only ever fetched into a new directory")
        fetch.created.add(directory)
    files.mkdirs(directory)
    if files.free_bytes(directory) + spare_bytes < needed + FREE_BYTES_MIN:
        raise _NoRoom(f"{needed} bytes of snapshot do not fit on the disk of {directory}")
    for name in files.list(directory):
        if name not in keep:
            files.remove(join(directory, name))
    for file in manifest.files:
        if file.name not in keep:
            files.create(join(directory, file.name)).close()


def _write(files: Files, path: str, offset: int, content: bytes) -> None:
    with closing(files.open(path)) as file:
        file.write_at(offset, content)
        if (offset + len(content)) // SYNC_EVERY_BYTES > offset // SYNC_EVERY_BYTES:
            file.datasync()


def _sync(files: Files, directory: str, names: list[str]) -> None:
    for name in names:
        with closing(files.open(join(directory, name))) as file:
            file.datasync()
    files.sync_dir(directory)
    files.sync_dir(parent(directory))
