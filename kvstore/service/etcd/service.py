"""Groups the operations on etcd's key space by subject."""

from __future__ import annotations

from kvstore.service.backend import Backend
from kvstore.service.etcd.keys import Keys
from kvstore.service.etcd.space import Space


class Etcd:
    def __init__(self, backend: Backend) -> None:
        self.space = Space(backend)
        self.keys = Keys(backend, self.space)
