"""Groups the operations on etcd's key space by subject."""

from kvstore.ports.etcd.service.cluster import Cluster
from kvstore.ports.etcd.service.imports import Imports
from kvstore.ports.etcd.service.keys import Keys
from kvstore.ports.etcd.service.leader_probe import LeaderProbe
from kvstore.ports.etcd.service.leases import EtcdLeases
from kvstore.ports.etcd.service.logins import Logins
from kvstore.ports.etcd.service.queues import Queues
from kvstore.ports.etcd.service.space import Space
from kvstore.ports.etcd.service.undo import Undo
from kvstore.ports.etcd.service.watches import Watches
from kvstore.service.backend import Backend


class Etcd:
    def __init__(self, backend: Backend) -> None:
        self.backend = backend
        self.space = Space(backend)
        self.keys = Keys(backend, self.space)
        self.leases = EtcdLeases(backend, self.space)
        self.watches = Watches(backend, self.space)
        self.queues = Queues(backend, self.space, self.keys, self.leases, self.watches)
        self.leader_probe = LeaderProbe(backend, self.space)
        self.imports = Imports(backend, self.space)
        self.undo = Undo(backend, self.keys, self.leases)
        self.cluster = Cluster(backend, self.space)
        self.logins = Logins(backend)
