"""Saves the state that the next start depends on, before any replica sends a message.

The file `identity` receives the members' addresses, the founding settings and `timeouts.election_ms_min`. For
that long after hearing a leader, this node promises not to vote for another node. The promise must survive a
restart, so if the setting was lowered, the node waits for the old duration before it starts.
"""

import logging
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from kvstore.base.config import Config, agreed_facts, as_text, config_hash
from kvstore.base.runtime.promises import warn_on_error
from kvstore.base.runtime.protocols import Runtime
from kvstore.errors import Fatal
from kvstore.node.boot.founding import in_force
from kvstore.node.boot.identity import DataDirectory
from kvstore.node.peers.handshake import Addresses

log = logging.getLogger(__name__)


def effective_config(written: Config, directory: DataDirectory) -> Config:
    """Apply the founding settings to the configuration, and warn about each setting that they override.

    Raises: Fatal, after unlocking the directory, if the two do not fit together."""
    try:
        effective, ignored = in_force(written, directory.identity)
    except Fatal:
        directory.release()
        raise
    for sentence in ignored:
        log.warning("%s", sentence)
    return effective


class StartupState:
    """Keeps the file `identity` up to date. `written` is the configuration as in cluster.yaml; `effective` is
    the same with the values that were fixed when the cluster was founded."""

    def __init__(
        self,
        written: Config,
        effective: Config,
        directory: DataDirectory,
        addresses: Addresses,
        runtime: Runtime,
    ) -> None:
        self._written = written
        self._effective = effective
        self._directory = directory
        self._addresses = addresses
        self._runtime = runtime
        # Only warn: a full disk must not keep a node from serving its data.
        self._on_saved = warn_on_error(log, f"identity of {directory.path} could not be written")

    def check(self) -> None:
        """Check the configuration against the founding proposal. They can differ if this node accepted the
        proposal and was restarted with a different cluster.yaml before it became a member.

        Raises: Fatal, if they differ."""
        if in_force(self._effective, self._directory.identity)[0] != self._effective:
            raise Fatal(f"{self._effective.file} was changed during the first boot: start this node again")

    def persist(self, go_on: Callable[[], None]) -> None:
        """Save the state if it has changed, and call `go_on` afterwards."""
        identity = self._directory.identity
        if replace(identity, **self._fields()) == identity:
            go_on()
            return

        def saved(result: Any, error: BaseException | None) -> None:
            self._on_saved(result, error)
            go_on()

        def save() -> None:
            fields = self._fields()
            self._runtime.in_thread(lambda: self._directory.save_with(**fields), saved, thread="files")

        if self._written.timeouts.election_ms_min < identity.election_ms:
            log.info("waiting %d ms: an earlier promise not to vote may hold", identity.election_ms)
            self._runtime.call_later(identity.election_ms / 1000, save)
        else:
            save()

    def _fields(self) -> dict[str, Any]:
        identity = self._directory.identity
        assert identity.accepted is not None, "a member knows its plan"
        founded = identity.founded
        if not founded and identity.accepted.config_hash == config_hash(self._written):
            founded = as_text(agreed_facts(self._written))
        return {
            "addresses": self._addresses.all(),
            "founded": founded,
            "election_ms": self._written.timeouts.election_ms_min,
        }

    def save_addresses(self) -> None:
        book = self._addresses.all()
        self._runtime.in_thread(
            lambda: self._directory.save_with(addresses=book), self._on_saved, thread="files"
        )
