"""The subjects of the service."""

from __future__ import annotations

from typing import Any

from kvstore.service.backend import Backend
from kvstore.service.batch import Batches
from kvstore.service.kv import Keys
from kvstore.service.ranges import Ranges
from kvstore.service.txn import Txns
from kvstore.service.watch import Watching


class Service:
    """One per node. Ports and extensions are built on it."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.keys = Keys(backend)
        self.batches = Batches(backend)
        self.ranges = Ranges(backend)
        self.txns = Txns(backend)
        self.watches = Watching(backend)
        self.extensions: dict[bytes, Any] = {}
        """The service of each extension, by the prefix of its documents."""
