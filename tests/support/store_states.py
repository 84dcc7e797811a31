"""Puts a `LiveCluster` into a state in which it refuses requests, until the end of a `with` block."""

from contextlib import contextmanager
from itertools import permutations
from unittest.mock import patch

import msgspec

from kvstore.backup.switchover import SOURCE
from kvstore.backup_format.changes import Cut, Position, ShardPosition
from kvstore.backup_format.mirror import Feeder
from kvstore.store.standby.state import FOLLOWING, WHOLE, Standby
from kvstore.types import META_SHARD
from tests.sim.runs.bad_day.full_disks import leave_free
from tests.sim.stages.standby import PACKED, SOURCE_ID, content_of

NOTICE_S = 1.5
ELECTION_S = 5.0
PREFIX = "row"
"""The keys and queues that `over_quota` limits begin with this."""


@contextmanager
def full(cluster):
    sim = cluster._sim

    def leave(free_bytes):
        cluster._call(lambda: [leave_free(sim, name, free_bytes) for name in cluster.names])
        cluster.advance(NOTICE_S)

    leave(sim.config.storage.free_bytes_min * 3 // 4)
    yield
    leave(1 << 40)


@contextmanager
def closed(cluster):
    """By a switchover, which is cancelled at the end."""
    own = cluster.ask("GET", SOURCE)
    step = {"source_id": own["id"], "number": own["number"], "target_id": "5" * 32, "target": "lyon"}
    cluster.ask("POST", SOURCE, step | {"step": "close"})
    yield step
    cluster.ask("POST", SOURCE, step | {"step": "reopen"})


@contextmanager
def switched_away(cluster):
    """It is reopened at the end, as if the new site were lost."""
    with closed(cluster) as step:
        cluster.ask("POST", SOURCE, step | {"step": "retire"})
        cluster.advance(NOTICE_S)
        yield
    cluster.advance(NOTICE_S)


@contextmanager
def no_majority(cluster):
    """The nodes answer their clients, but cannot reach each other."""
    cut = cluster._sim.network.cut
    cluster._call(lambda: cut.update(permutations(cluster.names, 2)))
    cluster.advance(ELECTION_S)
    yield
    cluster._call(cut.clear)
    cluster.advance(ELECTION_S)


@contextmanager
def over_quota(cluster):
    covered = {"prefix": PREFIX, "queue_prefix": PREFIX, "etcd": PREFIX, "redis": 0}
    for kind, what in covered.items():
        cluster.ask("PUT", f"/v1/quotas/{kind}", {kind: what, "max_bytes": 0})
    cluster.advance(NOTICE_S)
    yield
    for kind in covered:
        cluster.ask("DELETE", f"/v1/quotas/{kind}")
    cluster.advance(NOTICE_S)


@contextmanager
def overloaded(cluster):
    """No data shard has room in its queue of writes."""
    replicas = [each for process in cluster._sim.processes.values() for each in process.replicas()]
    limits = {each: each.limits for each in replicas if each.shard != META_SHARD}
    for replica, own in limits.items():
        replica.limits = replica.writes.limits = own._replace(queue_ops_max=0)
    yield
    for replica, own in limits.items():
        replica.limits = replica.writes.limits = own


@contextmanager
def standby(cluster):
    """It is promoted at the end. A mirror takes only an empty cluster, so those checks are removed here, and
    the cluster's data stands for what the mirror has copied."""

    def begin(batch, op):
        batch.restoring.write_standby(batch, Standby(op.id, FOLLOWING, op.source, WHOLE))
        return True

    def send(step):
        answer = content_of(
            cluster.exchange("n1", "POST", "/v1/mirror", PACKED, msgspec.msgpack.encode(step))
        )
        assert answer.get("done"), answer
        return answer

    with (
        patch("kvstore.store.standby.apply._begin", begin),
        patch("kvstore.service.backup.standby._check_target"),
    ):
        claim = send({"step": "claim", "source_id": SOURCE_ID, "source": "paris", "mirror": "one"})
        cluster.advance(NOTICE_S)  # Followers apply it later, and need the patch too.
    cut = Cut(1_800_000_000_000, 1_800_000_000_000, Position(SOURCE_ID, (ShardPosition(0, 1, 1),)))
    for step in Feeder(claim["id"], claim["epoch"], is_full=False).steps(cut):
        send(step)
    yield
    assert cluster.ask("POST", "/v1/cluster/promote")["done"]
