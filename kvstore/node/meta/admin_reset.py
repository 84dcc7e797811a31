"""Adds an admin user for an operator who has no working token (`kvctl auth reset`).

The command saves the user in a stopped node's data directory. Once the node runs and the cluster answers, the
node adds the user to the meta shard by an ordinary write. This opens no security hole: write access to the
data directory already gives access to all data.
"""

from __future__ import annotations

import logging
from typing import Final

import msgspec

from kvstore.base.runtime.promises import then, warn_on_error
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import KvError
from kvstore.files import Files, join, read_atomic
from kvstore.node.boot.sealed import seal, unseal
from kvstore.node.meta.access import Access
from kvstore.node.meta.audit import audit

log = logging.getLogger(__name__)

FILE: Final = "new_admin"
MAGIC: Final = b"KVNA"
WRITE_S: Final = 5.0
RETRY_S: Final = 0.5


class NewAdmin(msgspec.Struct, frozen=True):
    name: str
    tokens: dict[str, str]
    """The SHA-256 of each token, by token id."""


_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(NewAdmin).decode


def leave(files: Files, data: str, admin: NewAdmin) -> None:
    """Save `admin` for the next start. The caller holds the directory's lock. Raises: OSError, Fatal."""
    files.write_atomic(join(data, FILE), seal(MAGIC, _encode(admin)))


class AdminEntry:
    """Adds the admin user that `kvctl auth reset` has saved, if any, and retries until that succeeds."""

    def __init__(self, access: Access, runtime: Runtime, files: Files, data: str) -> None:
        self._access = access
        self._runtime = runtime
        self._files = files
        self._path = join(data, FILE)

    def start(self) -> None:
        if not self._files.exists(self._path):
            return
        body = unseal(MAGIC, read_atomic(self._files, self._path))
        if body is None:
            log.warning("%s is damaged and ignored: run `kvctl auth reset` again", self._path)
            return
        self._enter(_decode(body))

    def _enter(self, admin: NewAdmin) -> None:
        def done(_: object, error: BaseException | None) -> None:
            if isinstance(error, KvError):
                log.info("the new administrator has not been added yet: %s", error)
                self._runtime.call_later(RETRY_S, self._enter, admin)
            elif error is not None:
                raise error
            else:
                audit("admin reset", "", self._path, subject=admin.name, tokens=sorted(admin.tokens))
                kept = f"{self._path} could not be removed, so the next start applies it again"
                self._runtime.in_thread(
                    lambda: self._files.remove(self._path), warn_on_error(log, kept), lane="files"
                )

        deadline = self._runtime.now() + WRITE_S
        then(self._access.change(lambda held: held.with_admin(admin.name, admin.tokens), deadline), done)
