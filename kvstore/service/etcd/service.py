"""Groups the operations on etcd's key space by subject."""

from __future__ import annotations

from kvstore.service.backend import Backend
from kvstore.service.etcd.cluster import Cluster
from kvstore.service.etcd.imports import Imports
from kvstore.service.etcd.keys import Keys
from kvstore.service.etcd.leader_probe import LeaderProbe
from kvstore.service.etcd.leases import Leases
from kvstore.service.etcd.logins import Logins
from kvstore.service.etcd.queues import Queues
from kvstore.service.etcd.space import Space
from kvstore.service.etcd.watches import Watches


class Etcd:
    def __init__(self, backend: Backend) -> None:
        self.space = Space(backend)
        self.keys = Keys(backend, self.space)
        self.leases = Leases(backend, self.space)
        self.watches = Watches(backend, self.space)
        self.queues = Queues(backend, self.space, self.keys, self.leases, self.watches)
        self.leader_probe = LeaderProbe(backend.runtime, self.space)
        self.imports = Imports(backend, self.space)
        self.cluster = Cluster(backend, self.space)
        self.logins = Logins(backend)
