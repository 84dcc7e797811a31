"""Groups the service's operations by subject: keys, leases, locks and so on."""

from __future__ import annotations

from typing import Any

from kvstore.service.activity import Activities
from kvstore.service.admin import Admin
from kvstore.service.backend import Backend
from kvstore.service.backup import Backups
from kvstore.service.batch import Batches
from kvstore.service.changes import Changes
from kvstore.service.cluster_control import ClusterControl
from kvstore.service.kv import Keys
from kvstore.service.leases import Leasing
from kvstore.service.locks import Locks
from kvstore.service.monitoring import Monitoring
from kvstore.service.overview import Overviews
from kvstore.service.queue_takes import Lines
from kvstore.service.queues import Queues
from kvstore.service.quotas import Quotas
from kvstore.service.ranges import Ranges
from kvstore.service.restore import Restores
from kvstore.service.standby import Standbys
from kvstore.service.switchover import Switchovers
from kvstore.service.txn import Txns
from kvstore.service.users import Accounts
from kvstore.service.watch import Watching


class Service:
    """All operations of one node. The protocol front ends (ports) and the extensions call them."""

    def __init__(self, backend: Backend, control: ClusterControl) -> None:
        self.backend = backend
        self.keys = Keys(backend)
        self.batches = Batches(backend)
        self.ranges = Ranges(backend)
        self.txns = Txns(backend)
        self.watches = Watching(backend)
        self.leases = Leasing(backend)
        self.locks = Locks(backend)
        self.queues = Queues(backend)
        self.queue_lines = Lines(backend)
        self.backups = Backups(backend)
        self.changes = Changes(backend)
        self.restores = Restores(backend)
        self.standbys = Standbys(backend)
        self.switchovers = Switchovers(backend)
        self.accounts = Accounts(backend)
        self.admin = Admin(backend, control)
        self.overviews = Overviews(backend)
        self.activities = Activities(backend)
        self.quotas = Quotas(backend)
        self.monitoring = Monitoring(backend)
        self.extensions: dict[bytes, Any] = {}
        """The service of each extension, by the prefix of its documents."""
