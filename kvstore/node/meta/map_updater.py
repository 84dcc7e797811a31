"""Keeps this node's `ClusterMap` up to date, and saves it to disk.

A node with a replica of the meta shard reads the changes after each apply; other nodes long-poll a node that
has one. The saved copy is for the next start, when the node must know the members in order to contact them.
"""

import logging
from collections.abc import Callable
from itertools import starmap
from typing import Final

import msgspec

from kvstore.base.runtime.promises import Promise, spawn
from kvstore.errors import Compacted, KvError
from kvstore.files import Files, join, read_atomic
from kvstore.node.boot.sealed import seal, unseal
from kvstore.node.features import MILESTONE_KEYS, QUOTAS_KEY, SPLITS_KEY, SUCCESSOR_KEY
from kvstore.node.meta.cluster_map import ClusterMap, Successor, encode, placement_key
from kvstore.node.replication.host import Host
from kvstore.node.replication.routing.router import Router
from kvstore.node.scans import scan_all
from kvstore.node.watch.source import ChangeSource
from kvstore.placement.splits import Splits
from kvstore.store.kv.ops import Item
from kvstore.store.kv.queries import ChangePage, ChangeRow, Row
from kvstore.types import META_SHARD

log = logging.getLogger(__name__)

FILE: Final = "members"
MAGIC: Final = b"KVMB"
POLL_S: Final = 5.0
"""Polling interval. Waiting for the next apply is not enough, because this node can gain or lose its replica
of the meta shard without one."""
RETRY_S: Final = 0.5
ANSWER_S: Final = 5.0


class SavedMap(msgspec.Struct, frozen=True, array_like=True):
    """The content of the file `members`."""

    revision: int
    rows: tuple[tuple[bytes, bytes], ...]
    """Keys and values of the meta shard."""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SavedMap).decode


def packed(cluster_map: ClusterMap) -> bytes:
    """Encode the map as the content of the file `members`."""
    return seal(MAGIC, _encode(SavedMap(cluster_map.revision, tuple(cluster_map.rows()))))


def read_saved(files: Files, data: str, cluster_map: ClusterMap) -> None:
    """Load the map saved before the restart. If the file is missing or damaged, the map is fetched anew."""
    path = join(data, FILE)
    if not files.exists(path):
        return
    body = unseal(MAGIC, read_atomic(files, path))
    if body is None:
        log.warning("%s is damaged and ignored: its content is fetched from the cluster", path)
        return
    saved = _decode(body)
    cluster_map.take(saved.rows, saved.revision)


class MapUpdater:
    def __init__(
        self,
        cluster_map: ClusterMap,
        host: Host,
        router: Router,
        files: Files,
        data: str,
        on_gap: Callable[[], None],
    ) -> None:
        self._map = cluster_map
        self._host = host
        self._runtime = host.runtime
        self._router = router
        self._source = ChangeSource(META_SHARD, router, host.runtime)
        self._files = files
        self._path = join(data, FILE)
        self._is_complete = cluster_map.revision > 0
        """The map is complete up to its revision, so reading changes suffices and no full scan is needed."""
        self._is_asking = False
        self._is_saving = False
        self._saved_revision = cluster_map.revision
        self._on_gap = on_gap
        """Called when changes were missed. If a recovery is the reason, records may have been lost."""

    def start(self) -> None:
        self._host.on_applied[META_SHARD] = self._poll
        self._map.on_change.append(self._save)
        self._poll_periodically()

    def _poll_periodically(self) -> None:
        if not self._host.is_stopped:
            self._poll()
            self._runtime.call_later(POLL_S, self._poll_periodically)

    # ---- the meta shard --------------------------------------------------------------------------

    def _poll(self) -> None:
        if self._is_asking or self._host.is_stopped:
            return
        self._is_asking = True
        if self._is_complete:
            self._source.read(self._map.revision + 1, {}, self._on_changes, wait=True)
        else:
            scan = scan_all(self._router, META_SHARD, b"", None, lambda: self._runtime.now() + ANSWER_S)
            spawn(scan).on_done(self._on_scan)

    def _on_scan(self, scanned: Promise[tuple[list[Row], int]]) -> None:
        if scanned.error is not None:
            self._failed(scanned.error)
            return
        rows, revision = scanned.result()
        self._is_complete = True
        # A desired placement that the scan did not find was deleted while this node was out of contact.
        found: dict[bytes, bytes | None] = dict.fromkeys(map(placement_key, self._map.desired_placements))
        # Reset these records unless the scan finds them, because a recovery may have lost them.
        found |= dict.fromkeys(MILESTONE_KEYS)
        found[QUOTAS_KEY] = b""
        found[SUCCESSOR_KEY] = encode(Successor())
        found[SPLITS_KEY] = encode(Splits(is_auto=self._map.splits.is_auto))
        found.update((row.key, row.value) for row in rows)
        self._take(list(found.items()), revision)

    def _on_changes(self, page: ChangePage | None, error: BaseException | None) -> None:
        if error is not None:
            self._failed(error)
        elif page is None:
            # No changes yet. The next apply triggers another read.
            self._is_asking = False
        else:
            changes = starmap(ChangeRow, page.rows)
            rows = [(each.key, None if each.item is None else Item(*each.item).value) for each in changes]
            self._take(rows, page.next_revision - 1)

    def _take(self, rows: list[tuple[bytes, bytes | None]], revision: int) -> None:
        self._map.take(rows, revision)
        self._is_asking = False
        self._runtime.call_soon(self._poll)

    def _failed(self, error: BaseException | None) -> None:
        if isinstance(error, Compacted):
            self._is_complete = False
            self._on_gap()
        elif not isinstance(error, KvError):
            raise error or AssertionError("an answer or an error")
        self._is_asking = False
        self._runtime.call_later(RETRY_S, self._poll)

    # ---- the copy on disk ------------------------------------------------------------------------

    def _save(self) -> None:
        """Save the map, one write at a time. Changes made during a write go into the next write."""
        if self._is_saving or self._saved_revision == self._map.revision:
            return
        self._is_saving = True
        revision, content = self._map.revision, packed(self._map)

        def done(_result: object, error: BaseException | None) -> None:
            self._is_saving = False
            if error is not None:
                log.warning("%s could not be written: %s", self._path, error)
                return
            self._saved_revision = revision
            self._save()

        self._runtime.in_thread(lambda: self._files.write_atomic(self._path, content), done, thread="files")
