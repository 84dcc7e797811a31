"""Tries out on a copy what no view of it shows. Each function raises `Failed`."""

from base64 import b64decode

from tests.sim.runs.copies.ports import Failed, Ports
from tests.sim.runs.copies.workload import JOB_COUNTS, TRIPLET


def read_without_mirror(standby: Ports) -> None:
    """A standby that has part of a cut refuses all reads. Otherwise each port must answer."""
    try:
        standby.http("GET", "/v1/kv")
    except Failed:
        return
    _read_history(standby)
    count_jobs(standby)
    standby.redis(1, "KEYS *")


def count_jobs(ports: Ports) -> None:
    """No cut, witnessed or not, may separate a put or an acknowledgement from the keys of its transaction."""
    counted = sum(int(each["value"]) for each in ports.http("GET", f"/v1/kv?prefix={JOB_COUNTS}")["items"])
    queue = ports.http("GET", "/v1/queues/counted")
    if counted != queue["waiting"] + queue["held"]:
        raise Failed(f"transactions have counted {counted} jobs, and the queue is {queue}")


def revoke_all(ports: Ports) -> None:
    """No reading shows whether a key will end with its lease."""
    for lease in ports.etcd("LeaseLeases").get("leases", ()):
        ports.etcd("LeaseRevoke", ID=lease["ID"])
    for lease in ports.http("GET", "/v1/leases")["leases"]:
        ports.http("DELETE", f"/v1/leases/{lease['lease']}")
    if left := [each["key"] for each in ports.http("GET", "/v1/kv?limit=1000")["items"] if each.get("lease")]:
        raise Failed(f"{left} outlive their leases")


def _read_history(ports: Ports) -> None:
    """A standby has a history of its own, in which no revision may show half of an etcd transaction."""
    for item in ports.etcd("Range", key=b"k", range_end=b"l").get("kvs", ()):
        if not b64decode(item["value"]).startswith(TRIPLET):
            continue
        try:
            then = ports.etcd("Range", key=b"k", range_end=b"l", revision=item["mod_revision"])["kvs"]
        except Failed as failure:
            if "compacted" not in str(failure):
                raise
        else:
            if sum(each["value"] == item["value"] for each in then) != 3:
                raise Failed(f"etcd's revision {item['mod_revision']} shows half a transaction")
