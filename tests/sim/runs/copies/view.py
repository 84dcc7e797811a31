"""All that clients can see of a cluster, read through its three ports. Answers are kept whole, so a new field
is compared without a change here."""

import re
from base64 import b64decode
from collections.abc import Iterator
from functools import partial
from hashlib import sha1
from typing import Any
from urllib.parse import quote

from msgspec.json import decode
from msgspec.structs import asdict

from kvstore.store.queues.layout import DUES, HOLDS, SUMMARIES, Hold, Summary
from tests.sim.runs.copies.ports import Failed, Ports
from tests.sim.runs.copies.workload import COUNTER, DATABASES, LOCKS, SCRIPTS
from tests.sim.world.threads import ThreadPoolExecutor

type Fields = dict[str, Any]
type View = dict[str, Fields]
"""The fields of each thing, by a name such as `key k1`. A time that runs down is the field `left_ms`."""
type Things = Iterator[tuple[str, Fields]]

UNIX_MS = re.compile(r" \d{13}\b")
"""When a stream's entry was delivered, or its consumer seen. The port derives these from idle times."""
LISTS = ("queues", "users", "roles", "quotas")
REDIS_READS = {
    "string": ["GET {}"],
    "hash": ["HGETALL {}", "HLEN {}"],
    "list": ["LRANGE {} 0 -1", "LLEN {}"],
    "set": ["SMEMBERS {}", "SCARD {}"],
    "zset": ["ZRANGE {} 0 -1 WITHSCORES", "ZCARD {}"],
    "stream": ["XINFO STREAM {} FULL"],
    "none": [],
}


def view_of(ports: Ports) -> View:
    """Raises: Failed."""
    readers = (
        _keys,
        _past,
        _leases,
        _lists,
        _applications,
        _etcd,
        *(partial(_redis, each) for each in DATABASES),
    )
    with ThreadPoolExecutor() as threads:
        return {
            name: fields
            for part in threads.map(lambda read: list(read(ports)), readers)
            for name, fields in part
        }


def is_settled(before: View, after: View) -> bool:
    """Whether only time has passed between two readings."""
    return _without_times(before) == _without_times(after)


def _without_times(view: View) -> View:
    return {
        name: fields | {"left_ms": fields.get("left_ms") is None, "since_ms": None}
        for name, fields in view.items()
    }


def _keys(ports: Ports) -> Things:
    page = ports.http("GET", "/v1/kv?limit=1000&with_ttl=1")
    assert page["next"] is None, "the workload has too many keys"
    for item in page["items"]:
        item["left_ms"] = item.pop("ttl_ms")
        key = item.pop("key")
        if key.encode().startswith((HOLDS, DUES, SUMMARIES)):
            yield _record_of_queue(ports, key, item["value"])
        else:
            yield f"key {key}", item


def _record_of_queue(ports: Ports, key: str, value: str) -> tuple[str, Fields]:
    """These hold readings of their shard's clock, of which only the time that is left means anything."""
    if key.encode().startswith(DUES):
        queue, _due, item = key.rsplit("/", 2)
        return f"{queue}/{item}", {}
    if key.encode().startswith(SUMMARIES):
        return key, asdict(decode(value, type=Summary)) | {"floor_ms": None}
    hold = asdict(Hold(*ports.http("GET", f"/v1/kv/{quote(key)}")))
    hold["left_ms"] = max(0, hold.pop("due_ms") - ports.clock_ms)
    del hold["span_ms"], hold["excused_count"]  # A copy drops them (`Hold.moved`).
    del hold["outages_ms"]  # Each shard has its own total.
    if not (hold["secret"] and hold["left_ms"]):
        hold["former_ttl_ms"] = hold.pop("ttl_ms")
    return key, hold


def _past(ports: Ports) -> Things:
    revision = ports.http("GET", "/v1/kv/past-revision")
    if value := ports.http("GET", f"/v1/kv/past?revision={revision}", may_miss=True):
        yield "history", {"value": value}
    if ports.http("DELETE", "/v1/kv/past", identity="once")["deleted"]:
        yield "retry", {}


def _leases(ports: Ports) -> Things:
    for listed in ports.http("GET", "/v1/leases")["leases"]:
        if not listed["lease"].startswith("{etcd}"):
            listed |= ports.http("GET", f"/v1/leases/{listed['lease']}")
        listed["left_ms"] = listed.pop("remaining_ms", None)
        yield f"lease {listed.pop('lease')}", listed


def _lists(ports: Ports) -> Things:
    yield "authentication", {"mode": ports.http("GET", "/v1/auth")["mode"]}
    for kind in LISTS:
        for each in ports.http("GET", f"/v1/{kind}")[kind]:
            if kind == "quotas" and each["used_keys"] is None:
                raise Failed("the use of a quota is not counted yet")
            each.pop("oldest_ms", None)  # It grows. The times that it follows from are in keys.
            yield f"{kind[:-1]} {each.get('name') or each[kind[:-1]]}", each


def _applications(ports: Ports) -> Things:
    """Their definitions are keys."""
    for path in LOCKS:
        if holder := ports.http("GET", f"/v1/{path}", may_miss=True):
            yield f"holder {path}", {"fence": holder["fence"]}
    [counter] = ports.http("POST", "/v1/limits/peek", COUNTER)["limits"]
    if counter["remaining"] < counter["limit"]:
        yield "counter", {"remaining": counter["remaining"]}
    if entry := ports.http("GET", "/v1/caches/pages/home", may_miss=True):
        yield "cached", {"value": entry}


def _etcd(ports: Ports) -> Things:
    found = ports.etcd("Range", key=b"\0", range_end=b"\0").get("kvs", ())
    for item in found:
        item["revision"] = int(item.pop("mod_revision"))
        yield f"etcd key {b64decode(item.pop('key')).decode()}", item
    for listed in ports.etcd("LeaseLeases").get("leases", ()):
        lease = ports.etcd("LeaseTimeToLive", ID=listed["ID"], keys=True)
        del lease["header"]
        lease["left_ms"], lease["ttl_ms"] = (1000 * int(lease.pop(each, 0)) for each in ("TTL", "grantedTTL"))
        yield f"etcd lease {lease.pop('ID')}", lease


def _redis(database: int, ports: Ports) -> Things:
    scripts = " ".join(sha1(each.encode()).hexdigest() for each in SCRIPTS)
    keys, size, loaded, events = ports.redis(
        database, "KEYS *", "DBSIZE", f"SCRIPT EXISTS {scripts}", "CONFIG GET notify-keyspace-events"
    )
    # DBSIZE counts keys that are due until they are deleted, and only database 1 has such keys.
    yield f"redis {database}", {"size": database == 1 or size, "scripts": loaded, "events": events}
    kinds = ports.redis(database, *(f"TYPE {key}" for key in keys))
    reads = {key: ["PTTL {}", *REDIS_READS[kind]] for key, kind in zip(keys, kinds, strict=True)}
    replies = iter(ports.redis(database, *(read.format(key) for key in keys for read in reads[key])))
    for key in keys:
        fields = {read.split()[0]: next(replies) for read in reads[key]}
        if "XINFO" in fields:
            text = str(fields["XINFO"])
            fields |= {"XINFO": UNIX_MS.sub("", text), "since_ms": [*map(int, UNIX_MS.findall(text))]}
        if (left_ms := fields.pop("PTTL")) != -2:
            yield f"redis {database} key {key}", fields | {"left_ms": None if left_ms == -1 else left_ms}
