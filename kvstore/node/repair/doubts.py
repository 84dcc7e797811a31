"""The file `doubts` lists in-doubt splits: replicas that may have split before damage erased log records.

After such damage, the log records permanently that it may have forgotten some replicas, but not when that
happened. Only a replica that was already sealed for a split at that time can have had children that the log
forgot (`splits/children.py`). So the first start after the loss lists the sealed replicas in this file.
Without the file, a start treats the loss as new.
"""

import logging
from collections.abc import Mapping
from typing import Final

import msgspec

from kvstore.base.runtime.promises import warn_on_error
from kvstore.base.runtime.protocols import Runtime
from kvstore.files import Files, join, read_atomic
from kvstore.node.boot.sealed import seal, unseal
from kvstore.types import Incarnation, LogIndex, ShardId
from kvstore.wal import Key, Recovered

log = logging.getLogger(__name__)

FILE: Final = "doubts"
MAGIC: Final = b"KVDB"

_decode = msgspec.msgpack.Decoder(list[tuple[ShardId, Incarnation, LogIndex]]).decode


def forget_doubts_if_outdated(files: Files, data: str, recovered: Recovered) -> None:
    """Deletes the file if the log is new or has just lost more records. Call this before writing to the log,
    because afterwards a new loss looks like an old one.

    Raises: OSError."""
    if (recovered.has_just_lost_track or recovered.is_new) and files.exists(join(data, FILE)):
        files.remove(join(data, FILE))
        files.sync_dir(data)


def packed(doubtful: Mapping[Key, LogIndex]) -> bytes:
    return seal(MAGIC, msgspec.msgpack.encode([(*key, index) for key, index in sorted(doubtful.items())]))


class DoubtsFile:
    """Maps each replica in doubt to the last index of its log at the time of the loss."""

    def __init__(self, runtime: Runtime, files: Files, data: str) -> None:
        self._runtime = runtime
        self._files = files
        self._path = join(data, FILE)

    def read(self) -> dict[Key, LogIndex] | None:
        """Returns the replicas in doubt, or None if the file is missing or damaged."""
        body = unseal(MAGIC, read_atomic(self._files, self._path)) if self._files.exists(self._path) else None
        return None if body is None else {(shard, each): index for shard, each, index in _decode(body)}

    def write(self, doubtful: Mapping[Key, LogIndex]) -> None:
        content = packed(doubtful)

        done = warn_on_error(log, f"{self._path} could not be written")
        self._runtime.in_thread(lambda: self._files.write_atomic(self._path, content), done, thread="files")
