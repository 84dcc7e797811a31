"""Saves the documents of a `DocumentCopy` in a file, so that a process can start during an outage.

The first line is JSON with the prefix and the documents. The second line is the SHA-256 of the first.
"""

import logging
import os
import tempfile
import threading
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from kvstore.base import forks
from kvstore.base.interruptions import SafeLock, start
from kvstore.errors import InvalidArgument

BYTES_MAX: Final = 256 << 20

log = logging.getLogger(__name__)

type FilePath = str | os.PathLike[str]
type Stored = dict[str, tuple[msgspec.Raw, int]]
"""The JSON and the revision of each document, by name."""


class _Content(msgspec.Struct):
    prefix: str
    documents: Stored


class DocumentFile(forks.PerProcess):
    """Loads and saves the file. Several processes may share it, because each save replaces it atomically."""

    def __init__(self, path: FilePath, prefix: bytes) -> None:
        """Raises InvalidArgument if `path` exists and is not a regular file."""
        super().__init__()
        self._path, self._prefix = Path(os.path.realpath(os.path.expanduser(path))), prefix.decode()
        if os.path.exists(self._path) and not self._path.is_file():
            raise InvalidArgument(f"file must name a regular file, and {self._path} is not one", field="file")
        self._on_fork()

    def _on_fork(self) -> None:
        self._lock = SafeLock(threading.Lock())
        self._latest: Stored = {}
        self._is_writing = False

    def load(self) -> Stored | None:
        """Return the saved documents, or None if the file is missing, unreadable or damaged. Raises
        InvalidArgument if it was saved for another key prefix."""
        try:
            content = self._read()
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            log.warning("%s is not used: %s", self._path, error)
            return None
        if content.prefix != self._prefix:
            detail = (
                f"{self._path} holds the keys {content.prefix}, not {self._prefix}: give each its own file"
            )
            raise InvalidArgument(detail, field="file")
        return content.documents

    def save(self, documents: Stored) -> None:
        """Write the documents in a background thread, and log any failure. The process waits for that thread
        before it exits."""
        self._notice_fork()
        with self._lock:
            self._latest = documents
            if not self._is_writing:
                try:
                    start(self._write_latest, "kvstore-file", is_daemon=False)
                    self._is_writing = True
                except RuntimeError as error:  # out of threads, or the process is exiting
                    log.warning("%s could not be written: %s", self._path, error)

    def _write_latest(self) -> None:
        written = None
        while True:
            with self._lock:
                if written is self._latest:
                    self._is_writing = False
                    return
                written = self._latest
            try:
                self._write(msgspec.json.encode(_Content(self._prefix, written)))
            except OSError as error:
                log.warning("%s could not be written: %s", self._path, error)

    def _read(self) -> _Content:
        with self._path.open("rb") as file:
            text, _, checksum = file.read(BYTES_MAX).rstrip().rpartition(b"\n")
        if sha256(text).hexdigest().encode() != checksum:
            raise ValueError("it is damaged: its last line is not the SHA-256 of the rest")
        try:
            return msgspec.json.decode(text, type=_Content)
        except msgspec.DecodeError as error:
            raise ValueError(f"it is damaged: {error}") from None

    def _write(self, text: bytes) -> None:
        path = self._path
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            self._read()
        except FileNotFoundError:
            pass
        except ValueError:  # keep the old content: `path` may name an unrelated file by mistake
            path.replace(f"{path}.damaged")
        descriptor, temporary = tempfile.mkstemp(".tmp", f"{path.name}.", path.parent)
        try:
            with open(descriptor, "wb") as file:
                file.write(b"%b\n%b\n" % (text, sha256(text).hexdigest().encode()))
                file.flush()
                os.fsync(descriptor)  # so that a power loss leaves the old content or the new, each whole
            os.replace(temporary, path)
        finally:
            Path(temporary).unlink(missing_ok=True)
