"""The clients of a simulated run. Each kind of client has its own file and an entry in `KINDS`.

An entry is a function that takes the `Stage` and returns its clients, or none if this seed omits the kind. It
draws from `stage.rng_of(kind)`, so that a new kind does not change the draws of the others. Clients are
`Caller`s. Operations in `stage.history` go to the linearizability checker; other clients report their
violations in `check`.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from chaos.history import History
from tests.sim.clients.access_clients import AccessClient
from tests.sim.clients.backup_clients import LONG_REST_S, BackupClient
from tests.sim.clients.cache_clients import CacheClient
from tests.sim.clients.caller import ATTEMPT_S, DEADLINE_S, Caller
from tests.sim.clients.group_clients import GroupClient
from tests.sim.clients.key_clients import Client
from tests.sim.clients.lease_clients import LeaseClient
from tests.sim.clients.limit_clients import LimitClient
from tests.sim.clients.lock_clients import LockClient
from tests.sim.clients.payment_clients import PaymentClient
from tests.sim.clients.probers import Prober
from tests.sim.clients.purse_clients import purse_clients
from tests.sim.clients.queue_clients import QueueClient
from tests.sim.clients.scan_clients import bank_clients
from tests.sim.clients.seat_clients import seat_clients
from tests.sim.clients.stale_clients import StaleClient
from tests.sim.clients.tally_clients import TallyClient
from tests.sim.clients.txn_clients import Accounts, TxnClient
from tests.sim.clients.watch_clients import Truth, WatchClient
from tests.sim.world.cluster import SimCluster

FAVOURITE = "k0"
"""The key that most clients use. Many faults target its shard too."""


class Stage(NamedTuple):
    cluster: SimCluster
    history: History
    splits: bool = False
    """Whether shards split in this run."""
    has_all_kinds: bool = False
    has_queues: bool = False
    """A run that is aimed at a planted bug has clients of queues only if it names them."""

    def omits(self, rng: Random, share: float) -> bool:
        """Whether this run is among the `share` of all runs that lack a kind of client."""
        return rng.random() < share and not self.has_all_kinds

    def rng_of(self, kind: str) -> Random:
        return Random(f"{self.cluster.world.seed}/{kind}")


def registers(stage: Stage) -> Sequence[Caller]:
    """Two kinds of single-key clients. Writers use any node. Readers often use lease reads and stay with one
    node even after it has lost leadership, which exposes stale reads."""
    rng = stage.rng_of("registers")
    keys = [f"k{number}" for number in range(rng.choice((1, 2, 4, 16)))] + ["count-a", "count-b"]
    favourite_share = rng.choice((0.3, 0.6, 0.8))
    paddings = (0, 0, 700, 3000) if rng.random() < 0.35 else (0,)
    late_share = rng.choice((0.0, 0.05, 0.2))
    readers = rng.choice((2, 3, 4))
    clients = []
    for number in range(9):
        client = Client(
            stage.cluster, number, stage.history, Random(f"{stage.cluster.world.seed}/client/{number}"), keys
        )
        client.favourite_share = favourite_share
        client.paddings = paddings
        client.late_share = late_share
        if number < readers:
            client.read_share, client.lease_share, client.loyalty = 0.9, 0.8, 0.95
            client.wants_leader_of = FAVOURITE
        else:
            client.read_share, client.lease_share = rng.choice((0.15, 0.4)), 0.3
            client.loyalty = rng.choice((0.0, 0.5, 0.9))
        clients.append(client)
    return clients


def stale_readers(stage: Stage) -> Sequence[Caller]:
    """Clients that read with and without `max_staleness`."""
    return [
        StaleClient(stage.cluster, each, stage.history, stage.rng_of(f"stale/{each}")) for each in (26, 27)
    ]


def groups(stage: Stage) -> Sequence[Caller]:
    """Clients that write keys of one shard in batches and read them with scans."""
    rng = stage.rng_of("groups")
    if stage.omits(rng, 0.5):
        return ()
    return [
        GroupClient(
            stage.cluster, number, stage.history, Random(f"{stage.cluster.world.seed}/group/{number}")
        )
        for number in (20, 21)
    ]


def tallies(stage: Stage) -> Sequence[Caller]:
    """Clients that increment counters of many shards in batches while these split."""
    if not stage.splits:
        return ()
    clients = [
        TallyClient(stage.cluster, number, stage.history, stage.rng_of(f"tally/{number}"))
        for number in (22, 23, 24)
    ]
    for client in clients:
        client.late_share = 0.2
    return clients


def locks(stage: Stage) -> Sequence[Caller]:
    """Clients that compete for the same few locks, or in some runs for a semaphore."""
    rng = stage.rng_of("locks")
    if stage.omits(rng, 0.5):
        return ()
    names = [f"lock{number}" for number in range(rng.choice((1, 2)))]
    clients = [
        LockClient(stage.cluster, number, Random(f"{stage.cluster.world.seed}/lock/{number}"), names)
        for number in (30, 31, 32, 33)
    ]
    if stage.rng_of("semaphore").random() < 0.35:
        for client in clients:
            client.names, client.permits = ["pool"], 2
    clients[0].crowd = clients
    for client in clients:
        client.late_share = 0.1
    return clients


def queues(stage: Stage) -> Sequence[Caller]:
    """Producers and workers of the same few work queues."""
    rng = stage.rng_of("work queues")
    if not stage.has_queues or stage.omits(rng, 0.6):
        return ()
    names = [f"jobs{number}" for number in range(rng.choice((1, 2)))]
    clients = [
        QueueClient(stage.cluster, number, stage.rng_of(f"queue/{number}"), names)
        for number in range(130, 134)
    ]
    clients[0].crowd = clients
    payers = () if stage.omits(rng, 0.5) else range(134, 137)
    return [*clients, *(PaymentClient(stage.cluster, each, stage.rng_of(f"queue/{each}")) for each in payers)]


def limits(stage: Stage) -> Sequence[Caller]:
    """Clients that check rate limits."""
    rng = stage.rng_of("limits")
    if stage.omits(rng, 0.5):
        return ()
    clients = [
        LimitClient(stage.cluster, number, Random(f"{stage.cluster.world.seed}/limit/{number}"))
        for number in (90, 91, 92, 93)
    ]
    clients[0].crowd = clients
    for client in clients:
        client.late_share = 0.1
    return clients


def users(stage: Stage) -> Sequence[Caller]:
    """A client that creates users and turns authentication on and off."""
    rng = stage.rng_of("users")
    if stage.omits(rng, 0.7):
        return ()
    return [AccessClient(stage.cluster, 95, Random(f"{stage.cluster.world.seed}/users/95"))]


def caches(stage: Stage) -> Sequence[Caller]:
    """Clients that share a cache. Most stay with one node, which exposes stale values."""
    rng = stage.rng_of("caches")
    if stage.omits(rng, 0.5):
        return ()
    clients = [
        CacheClient(stage.cluster, number, Random(f"{stage.cluster.world.seed}/cache/{number}"))
        for number in range(100, 106)
    ]
    clients[0].crowd = clients
    for client in clients:
        client.late_share = 0.1
        client.loyalty = rng.choice((0.0, 0.9))
    return clients


def watches(stage: Stage) -> Sequence[Caller]:
    """Clients that watch the other clients' writes."""
    rng = stage.rng_of("watches")
    if stage.omits(rng, 0.4):
        return ()
    truth = Truth(stage.cluster)
    return [
        WatchClient(stage.cluster, number, Random(f"{stage.cluster.world.seed}/watch/{number}"), truth)
        for number in (40, 41, 42)
    ]


def leases(stage: Stage) -> Sequence[Caller]:
    """Clients that each have their own leases and keys with a TTL."""
    rng = stage.rng_of("leases")
    if stage.omits(rng, 0.4):
        return ()
    clients = [
        LeaseClient(stage.cluster, number, Random(f"{stage.cluster.world.seed}/lease/{number}"))
        for number in (50, 51, 52)
    ]
    clients[0].crowd = clients
    for client in clients:
        client.late_share = 0.2
    return clients


def transactions(stage: Stage) -> Sequence[Caller]:
    """Clients that change several keys at once, and one that takes backups meanwhile."""
    rng = stage.rng_of("transactions")
    if stage.omits(rng, 0.4):
        return ()
    accounts = Accounts(rng.choice((3, 5)))
    lists = [f"list{number}" for number in range(2)]
    clients = [
        TxnClient(
            stage.cluster,
            number,
            stage.history,
            Random(f"{stage.cluster.world.seed}/txn/{number}"),
            accounts,
            lists,
        )
        for number in (60, 61, 62, 63)
    ]
    clients[0].checks_final_state = True
    attempt_s = rng.choice((ATTEMPT_S, ATTEMPT_S, 4.0))
    for client in clients:
        client.late_share = rng.choice((0.0, 0.1))
        client.attempt_s, client.deadline_s = attempt_s, max(DEADLINE_S, 2 * attempt_s)
    backups = BackupClient(stage.cluster, 101, stage.rng_of("backups"), accounts)
    if stage.splits:
        backups.rest_s = LONG_REST_S
    return [*clients, backups]


def scans(stage: Stage) -> Sequence[Caller]:
    """A client that scans a bank, and the clients that change it meanwhile."""
    rng = stage.rng_of("scans")
    return () if stage.omits(rng, 0.5) else bank_clients(stage.cluster, 140, rng)


def purses(stage: Stage) -> Sequence[Caller]:
    """Real clients that contend for a few keys with `transact`."""
    rng = stage.rng_of("purses")
    return () if stage.omits(rng, 0.4) else purse_clients(stage.cluster, 160, stage.history, rng)


def seats(stage: Stage) -> Sequence[Caller]:
    """Real clients that count a range, and book while it has room."""
    rng = stage.rng_of("seats")
    return () if stage.omits(rng, 0.5) else seat_clients(stage.cluster, 170, rng)


def probers(stage: Stage) -> Sequence[Caller]:
    """A reader and a writer for each node, active only around faults (`probers.py`)."""
    cluster = stage.cluster
    places = [(place, writes) for writes in (False, True) for place in cluster.config.node_ids()]
    return [
        Prober(cluster, 70 + order, stage.history, stage.rng_of(f"prober/{order}"), place, writes=writes)
        for order, (place, writes) in enumerate(places)
    ]


KINDS: tuple[Callable[[Stage], Sequence[Caller]], ...] = (
    registers,
    groups,
    locks,
    watches,
    leases,
    transactions,
    probers,
    limits,
    users,
    caches,
    tallies,
    queues,
    stale_readers,
    scans,
    purses,
    seats,
)


def gather(stage: Stage, names: Sequence[str] | None = None) -> list[Caller]:
    """The clients of the named kinds, by default of all."""
    kinds = {kind.__name__: kind for kind in KINDS}
    return [client for name in (kinds if names is None else names) for client in kinds[name](stage)]
