"""Groups the service's operations by subject: keys, leases, locks and so on."""

from typing import Any

from kvstore.service.backend import Backend
from kvstore.service.backup.changes import Changes
from kvstore.service.backup.full import Backups
from kvstore.service.backup.restore import Restores
from kvstore.service.backup.standby import Standbys
from kvstore.service.backup.switchover import Switchovers
from kvstore.service.cluster.activity import Activities
from kvstore.service.cluster.admin import Admin
from kvstore.service.cluster.control import ClusterControl
from kvstore.service.cluster.monitoring import Monitoring
from kvstore.service.cluster.overview import Overviews
from kvstore.service.cluster.quotas import Quotas
from kvstore.service.cluster.users import Accounts
from kvstore.service.coordination.leases import Leasing
from kvstore.service.coordination.locks import Locks
from kvstore.service.coordination.queue_takes import Lines
from kvstore.service.coordination.queues import Queues
from kvstore.service.coordination.schedules import Schedules
from kvstore.service.keys.batch import Batches
from kvstore.service.keys.kv import Keys
from kvstore.service.keys.ranges import Ranges
from kvstore.service.keys.txn import Txns
from kvstore.service.keys.watch import Watching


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
        self.schedules = Schedules(backend)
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
