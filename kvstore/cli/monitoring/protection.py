"""The checks of `kvctl doctor` for what production needs: authentication, and a backup. A cluster that only
its own machine reaches passes without them."""

from kvstore.base.config import NodeConfig
from kvstore.base.config.exposure import exposed_ports
from kvstore.service.diagnosis.checks import CHANGE_READER_LAG_S, OK, WARNING, Finding, reader_lags_s
from kvstore.service.diagnosis.samples import ClusterSample


def authentication(now: ClusterSample, mode: str) -> Finding:
    """`mode` is that of `GET /v1/auth`."""
    if mode == "on":
        return Finding("authentication", OK, "every request needs credentials")
    state = "only observed" if mode == "observe" else "off"
    if _is_local(now):
        return Finding("authentication", OK, f"{state}, and all addresses are on loopback")
    found = f"{state}: whoever reaches a port can read and change everything"
    return Finding("authentication", WARNING, found, "turn it on: docs/operations/security.md")


def backup(now: ClusterSample) -> Finding:
    """The cluster knows its archivers, but no single backups. A mirror is no backup: it copies mistakes."""
    if current := [
        name
        for name, lag_s in sorted(reader_lags_s(now).items())
        if lag_s <= CHANGE_READER_LAG_S and not name.startswith("mirror-")
    ]:
        return Finding("backup", OK, f"{', '.join(current)} records every change")
    if now.cluster.standby:
        return Finding("backup", OK, "a standby is backed up at its source")
    if _is_local(now):
        return Finding("backup", OK, "no archiver runs, and all addresses are on loopback")
    step = "run kvctl backup follow DIR, or check scheduled backups: kvctl doctor --backups DIR"
    return Finding("backup", WARNING, "no archiver keeps up with the changes", step)


def _is_local(now: ClusterSample) -> bool:
    """A node that was added, but has not started yet, has no address."""
    started = (NodeConfig(id=row.id, client=row.client, peer=row.peer) for row in now.nodes if row.client)
    return not any(map(exposed_ports, started))
