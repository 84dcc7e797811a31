"""Planted bugs by which a copy differs from its source."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from unittest.mock import patch

from kvstore.backup.full import restoring
from kvstore.node.telemetry.audit import Act, AuditLog
from kvstore.ports.redis.service import undo
from kvstore.ports.redis.service.execution.executor import NotRun, Stopped
from kvstore.ports.redis.service.execution.overlay import Overlay
from kvstore.ports.redis.service.wire import Multi
from kvstore.rules.access.directory import Directory
from kvstore.service.backup.full import Backups
from kvstore.store.journal import Journal
from kvstore.store.kv import mvcc
from kvstore.store.restore import apply as restore
from kvstore.store.standby import revisions
from tests.sim.planted.plant import planted
from tests.sim.runs.aim import Aim

LEASES = ("change_lease", "etcd_change_lease")
LOST_KEY = r"key \S+: it was .*, and is None"


def _aim(*clients: str, fault_s: float = 2.0) -> Aim:
    return Aim("copies", (), clients, fault_s, nodes=1)


def _forgetful_journal() -> AbstractContextManager[object]:
    """As after a restart. That alone loses no key."""
    return patch.object(Journal, "leases_at", lambda *_: {})


@planted(0, "leases are read as they are after the cut", aim=_aim("archive", *LEASES), sign="lease")
def leases_are_read_late() -> Iterator[None]:
    with _forgetful_journal():
        yield


@planted(0, "users are read as they are after the cut", aim=_aim("backup", "define"), sign="user|role")
def users_are_read_late() -> Iterator[None]:
    records = Backups.records
    with patch.object(Backups, "records", lambda self, context, after, _: records(self, context, after)):
        yield


@planted(0, "a restore drops the keys of a missing lease", aim=_aim("backup", *LEASES), sign=LOST_KEY)
def restore_has_no_placeholders() -> Iterator[None]:
    with patch.object(restoring, "placeholders_for", lambda *_: []), _forgetful_journal():
        yield


@planted(0, "a promotion ends the keys of a missing lease", aim=_aim("standby", *LEASES), sign=LOST_KEY)
def promotion_has_no_placeholders() -> Iterator[None]:
    with patch.object(restore, "PLACEHOLDER_MS", 0), _forgetful_journal():
        yield


@planted(0, "a copy counts versions anew", aim=_aim("standby", "put"), sign="version was")
def versions_begin_again() -> Iterator[None]:
    with patch.object(mvcc, "set_origin", lambda *_: None):
        yield


@planted(0, "a standby never lowers its mode", aim=_aim("standby", "set_mode", fault_s=5.0), sign="mode was")
def standby_keeps_authentication_on() -> Iterator[None]:
    with patch.object(Directory, "own_mode", lambda self: self.mode):
        yield


@planted(
    0,
    "each mirrored key gets its own revision",
    aim=_aim("standby", "etcd_transact"),
    sign="are split|half a",
)
def standby_splits_transactions() -> Iterator[None]:
    with patch.object(revisions, "grouped", lambda rows: [[row] for row in rows]):
        yield


@planted(0, "the stream skips replaced changes of etcd", aim=_aim("standby", "etcd_transact"), sign="half a")
def stream_thins_transactions() -> Iterator[None]:
    with patch("kvstore.store.stream.rows.keeps_every_change", lambda *_: False):
        yield


@planted(
    0,
    "Redis' reads at a standby wait for the end of a flush",
    aim=_aim("standby", "redis_write", "redis_flush"),
    sign="no answer to Redis",
)
def standby_waits_for_a_flush() -> Iterator[None]:
    with patch.object(Overlay, "hide_keys", side_effect=Stopped(NotRun.FLUSHING)):
        yield


@planted(
    0,
    "an audit line has the time at which its act ended, so a restore to it undoes nothing",
    shown_by="tests/sim/stories/service/test_audit.py::test_the_time_precedes_a_slow_act",
    sign="not the time of the request",
)
def audit_time_follows_the_act() -> Iterator[None]:
    add = AuditLog.add

    def add_late(self: AuditLog, act: Act) -> None:
        act.time_ms = int(self._runtime.wall_s() * 1000)
        add(self, act)

    with patch.object(AuditLog, "add", add_late):
        yield


@planted(
    0,
    "an undo checks only that a Redis key still exists, and so overwrites a write made after its preview",
    shown_by="tests/sim/stories/backup/test_undo.py::test_a_new_leader_spares_a_key_written_after_the_preview",
    sign="an acknowledged write is lost",
)
def undo_watches_no_key() -> Iterator[None]:
    with patch.object(undo, "Multi", lambda commands, watches: Multi(commands, [])):
        yield
