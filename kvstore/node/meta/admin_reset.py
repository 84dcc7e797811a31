"""Adds an admin user for an operator who has no working token (`kvctl auth reset`).

The command saves the user in a stopped node's data directory. Once the node runs and the cluster answers, the
node adds the user to the meta shard by an ordinary write. This opens no security hole: write access to the
data directory already gives access to all data.
"""

import logging
from typing import Final

import msgspec

from kvstore.base.runtime.promises import sleep, warn_on_error
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import KvError
from kvstore.files import Files, join, read_atomic
from kvstore.node.boot.sealed import seal, unseal
from kvstore.node.meta.access import Access
from kvstore.node.telemetry.audit import OK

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


async def add_saved_admin(access: Access, runtime: Runtime, files: Files, data: str) -> None:
    """Add the admin user that `kvctl auth reset` has saved, if any, and retry until that succeeds."""
    path = join(data, FILE)
    if not files.exists(path):
        return
    body = unseal(MAGIC, read_atomic(files, path))
    if body is None:
        log.warning("%s is damaged and ignored: run `kvctl auth reset` again", path)
        return
    admin = _decode(body)
    act = access.audit.begin("admin reset", "", path).note(subject=admin.name, tokens=sorted(admin.tokens))
    while True:
        try:
            await access.change(
                lambda held: held.with_admin(admin.name, admin.tokens), runtime.now() + WRITE_S, admin.tokens
            )
            break
        except KvError as error:
            log.info("the new administrator has not been added yet: %s", error)
        await sleep(runtime, RETRY_S)
    act.end(OK)
    done = warn_on_error(log, f"{path} could not be removed, so the next start applies it again")
    runtime.in_thread(lambda: files.remove(path), done, thread="files")
