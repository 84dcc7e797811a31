"""What the golden sets hold. `fill` stores all that a feature level can, and `check` expects it back.

The sets are made once. So add to `fill` only for a new level, and never change what it stores for a released
one."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from hashlib import sha256
from http.client import HTTPException
from typing import Any
from urllib.parse import quote

from tests.stored.site import Site

type Notes = dict[str, Any]
"""The level, and what the store answered while it was filled: tokens, revisions and the like."""

YEAR_S = 365 * 86_400
PLAIN = {
    **{b"plain/%03d" % number: b"value %d" % number for number in range(100)},
    b"plain/\x00\xff": b"\xff\x00",
    b"plain/empty": b"",
    b"plain/large": b"".join(sha256(b"%d" % (number % 16)).digest() for number in range(10_000)),
    b"plain/medium": b"0123456789" * 500,
}
RESERVED_LATER = {
    1: (
        *("_cached/mine", "_gateway/mine"),
        *("_caches/mine", "_experiments/mine", "_limits/mine"),
        *("_caches/my/page", "_experiments/my page", "_limits/my/page"),
    ),
    2: ("_etcd/mine", "_etcd/{etcd}mine", "_redis/mine", "_redis/{db16}/mine"),
    3: ("_kvstore/queues/mine", "_kvstore/queues/i/mine", "_kvstore/queues/i/{mine}/1"),
}
"""Users' keys, by the level that has reserved their prefix."""

POLICIES = {
    1: {"by": "user", "rate": 5, "period": "hour"},
    2: {"by": "user", "rate": 5, "period": "hour", "shadow": True},
    3: {"by": "user", "rate": 5, "period": "hour", "rates": {"user:ann": "2/day"}},
    6: {"by": "user", "rate": 5, "period": "hour", "on_full": "closed"},
}
FLAGS = {
    1: {"variants": {"new": 1}},
    2: {"variants": {"old": 1, "new": 0}, "force": {"new": ["ann"]}},
    3: {"variants": {"old": 0, "new": 1}, "target": {"mail": {"ends_with": ".org"}}},
}
"""By the level that each needs. All give ann `new`. Those of levels 2 and 3, and the policy of level 3, were
stored as approximations that would give her something else."""

SCRIPT = "return(7)"
WRITERS = 12
KEYS_OF_A_TRANSACTION = 6


def users_keys(level: int) -> list[str]:
    """The keys that were stored at this level below prefixes that were reserved later."""
    return [key for reserved_at, keys in RESERVED_LATER.items() if level < reserved_at for key in keys]


def fill(site: Site, level: int) -> Notes:
    notes: Notes = {"level": level}
    for key, value in PLAIN.items():
        site.put(key, value)
    for key in users_keys(level):
        site.put(key, key.encode())
    site.put("deleted", b"1")
    site.call("DELETE", "/v1/kv/deleted")
    notes["first_revision"] = site.put("twice", b"first")["revision"]
    site.put("twice", b"second", Content_Type="text/csv")
    site.put("timed", b"1", f"?ttl={YEAR_S}")
    site.call("POST", "/v1/leases", {"id": "long", "ttl": YEAR_S})
    for number in range(4):
        site.put(f"leased/{number}", b"1", "?lease=long")
    notes["lock"] = site.call("POST", "/v1/locks/door", {"ttl": "24h"})
    _count_once(site)
    if level >= 1:
        _fill_documents(site, level)
    if level >= 2:
        _fill_ports(site, level, notes)
    if level >= 3:
        _fill_queues(site, level, notes)
        site.call("PUT", "/v1/quotas/plain", {"prefix": "plain/", "max_keys": len(PLAIN)})
    if level >= 1:
        site.kvctl("role", "set", "reader", "read plain/")
        notes["reader"] = site.kvctl("user", "add", "ann", "--role", "reader").strip()
        notes["admin"] = site.cluster.token = site.kvctl("auth", "enable").strip()
        _count_once(site)
    if level >= 9:
        _fill_schedules_and_gaps(site, notes)
        site.kvctl("role", "set", "archiver", "backup")
        notes["archiver"] = site.kvctl("user", "add", "bob", "--role", "archiver").strip()
        notes["token_dates"] = _token_dates(site)
        assert all(notes["token_dates"].values())
    return notes


def check(site: Site, notes: Notes, *, is_copy: bool = False, has_versions: bool = True) -> None:
    """A copy lacks what `docs/reference/copies.md` says. The check changes the store."""
    level, site.cluster.token = notes["level"], notes.get("admin")
    assert {key: site.get(key).body for key in PLAIN} == PLAIN
    assert site.call("GET", "/v1/kv?prefix=plain/&count_only=1")["count"] == len(PLAIN)
    assert site.get("deleted").status == 404
    twice = site.get("twice")
    assert (twice.body, twice.headers["Content-Type"]) == (b"second", "text/csv")
    assert twice.headers["KV-Version"] == ("2" if has_versions else "1")
    assert YEAR_S / 2 < float(site.get("timed").headers["KV-TTL"]) <= YEAR_S + 60
    assert sorted(site.call("GET", "/v1/leases/long")["keys"]) == [f"leased/{number}" for number in range(4)]
    site.call("DELETE", "/v1/leases/long")
    assert site.call("GET", "/v1/kv?prefix=leased/")["items"] == []
    if not is_copy:
        assert site.send("GET", f"/v1/kv/twice?revision={notes['first_revision']}").body == b"first"
        assert site.call("GET", "/v1/locks/door")["fence"] == notes["lock"]["fence"]
        assert (site.call("GET", "/v1/locks/door")["held_ms"] is not None) == (level >= 9)
        site.call("DELETE", f"/v1/locks/door/{notes['lock']['token']}")
        _count_once(site)
    assert site.call("POST", "/v1/locks/door", {"ttl": "1m"})["fence"] > notes["lock"]["fence"]
    assert site.get("counter").body == (b"2" if level else b"1")
    if level >= 1:
        ann = {"Authorization": f"Bearer {notes['reader']}"}
        assert [site.send("GET", f"/v1/kv/{key}", **ann).status for key in ("plain/001", "twice")] == [
            200,
            403,
        ]
        _check_documents(site, level, is_copy)
    if level >= 2:
        _check_ports(site, level, notes)
    if level >= 3:
        _check_queues(site, level, notes)
        assert json.loads(site.send("PUT", "/v1/kv/plain/more", b"1").body)["code"] == "quota-exceeded"
    if level >= 9:
        _check_schedules_and_gaps(site, notes)
        bob = {"Authorization": f"Bearer {notes['archiver']}"}
        assert site.call("GET", "/v1/auth/self", **bob)["grants"] == ["backup"]
        assert _token_dates(site) == notes["token_dates"]
    if "acknowledged" in notes:
        _check_transactions(site, notes["acknowledged"])
    _check_users_keys(site, users_keys(level))


def _count_once(site: Site) -> None:
    """A repetition by the same user is a retry."""
    site.call("POST", "/v1/kv/counter?op=incr", {"by": 1}, Idempotency_Key='"once"')


def _token_dates(site: Site) -> dict[str, dict[str, int]]:
    return {each["user"]: each["created_ms"] for each in site.call("GET", "/v1/users")["users"]}


def _check_users_keys(site: Site, keys: list[str]) -> None:
    def exported() -> dict[str, str]:
        lines = map(json.loads, site.kvctl("export", "_").splitlines())
        return {line["key"]: line["value"] for line in lines if line["key"] in keys}

    if not keys:
        return
    assert [site.get(key).body.decode() for key in keys] == keys
    assert {item["key"] for item in site.call("GET", "/v1/kv?prefix=_")["items"]} >= {*keys}
    # The features work beside these keys, and leave them alone.
    for route in ("caches", "experiments", "limits/policies", "queues"):
        site.call("GET", f"/v1/{route}")
    site.call("POST", "/v1/queues/mine/items", b"job")
    assert site.call("POST", "/v1/queues/mine/take")["value"] == "job"
    site.call("DELETE", "/v1/queues/mine")
    assert exported() == {key: key for key in keys}
    routes = {"_caches/mine": "caches", "_experiments/mine": "experiments", "_limits/mine": "limits/policies"}
    for key in keys:
        if key in routes:
            site.call("DELETE", f"/v1/{routes[key]}/mine")
        else:
            site.call("DELETE", f"/v1/kv/{quote(key)}")
    assert {site.get(key).status for key in keys} == {404}


# ---- policies, flags and caches ------------------------------------------------------------------


def _fill_documents(site: Site, level: int) -> None:
    for route, documents in (("limits/policies", POLICIES), ("experiments", FLAGS)):
        for needed, document in documents.items():
            if needed <= level:
                site.call("PUT", f"/v1/{route}/level-{needed}", document)
    site.kvctl("cache", "create", "pages", "--capacity", "1MiB")
    site.call("POST", "/v1/limits/check", {"limits": [_ONCE_A_DAY]})


_ONCE_A_DAY = {"name": "daily", "subject": "ann", "rate": 1, "period": "day", "algorithm": "token_bucket"}


def _check_documents(site: Site, level: int, is_copy: bool) -> None:
    for needed in filter(level.__ge__, POLICIES):
        shown = site.call("GET", f"/v1/limits/policies/level-{needed}")
        stored = {name: value for name, value in POLICIES[needed].items() if name not in ("period", "rates")}
        assert shown.items() >= stored.items()
        peeked = site.call("POST", "/v1/limits/peek", {"policy": f"level-{needed}", "subject": "user:ann"})
        assert peeked["limits"][0]["remaining"] == (2 if "rates" in POLICIES[needed] else 5)
    for needed in filter(level.__ge__, FLAGS):
        context = {"targetingKey": "ann", "mail": "ann@example.org"}
        given = site.call("POST", f"/ofrep/v1/evaluate/flags/level-{needed}", {"context": context})
        assert given["variant"] == "new"
    assert site.send("GET", "/v1/caches/pages").status == 200
    assert site.call("POST", "/v1/limits/check", {"limits": [_ONCE_A_DAY]})["allowed"] == is_copy


# ---- the etcd and Redis ports --------------------------------------------------------------------


def _fill_ports(site: Site, level: int, notes: Notes) -> None:
    site.etcd("lease/grant", ID=7, TTL=YEAR_S)
    site.etcd("kv/put", key=b"leased", value=b"1", lease=7)
    site.etcd("kv/put", key=b"twice", value=b"first")
    site.etcd("kv/put", key=b"twice", value=PLAIN[b"plain/medium"])
    notes["etcd_revision"] = site.etcd_keys()[b"twice"]["mod_revision"]
    *_, notes["script"] = site.redis(
        f"SET text hello EX {YEAR_S}",
        "RPUSH list a b c",
        "HSET hash field value",
        "SADD set member",
        "ZADD sorted 2 b 1 a",
        "XADD stream 1-1 field value",
        *(["XGROUP CREATE stream group 0", "XREADGROUP GROUP group ann STREAMS stream >"] * (level >= 3)),
        "SELECT 15",
        "SET text other",
        f"SCRIPT LOAD {SCRIPT}",
    )


def _check_ports(site: Site, level: int, notes: Notes) -> None:
    found = site.etcd_keys()
    assert (sorted(found), found[b"leased"]["lease"]) == ([b"leased", b"twice"], "7")
    assert (found[b"twice"]["value"], found[b"twice"]["version"]) == (PLAIN[b"plain/medium"], "2")
    assert notes.get("is_standby") or found[b"twice"]["mod_revision"] == notes["etcd_revision"]
    site.etcd("lease/revoke", ID=7)
    assert [*site.etcd_keys()] == [b"twice"]
    expected = {
        "GET text": "hello",
        "LRANGE list 0 -1": ["a", "b", "c"],
        "HGETALL hash": ["field", "value"],
        "SMEMBERS set": ["member"],
        "ZRANGE sorted 0 -1": ["a", "b"],
        "XRANGE stream - +": [["1-1", ["field", "value"]]],
        **({"XPENDING stream group": ["1", "1-1", "1-1", [["ann", "1"]]]} if level >= 3 else {}),
        f"EVALSHA {notes['script']} 0": "7",
        "DBSIZE": "6",
    }
    assert dict(zip(expected, site.redis(*expected), strict=True)) == expected
    ttl_s, _, other = site.redis("TTL text", "SELECT 15", "GET text")
    assert (int(ttl_s) > YEAR_S / 2, other) == (True, "other")


# ---- queues --------------------------------------------------------------------------------------


def _fill_queues(site: Site, level: int, notes: Notes) -> None:
    for value in (b"held", b"first", b"second"):
        site.call("POST", "/v1/queues/jobs/items", value)
    notes["job"] = site.call("POST", "/v1/queues/jobs/take?ttl=12h")["token"]
    if level >= 4:
        site.call("POST", "/v1/queues/later/items?delay=12h", b"delayed")
        site.call("POST", "/v1/queues/failing/items", b"dead")
        token = site.call("POST", "/v1/queues/failing/take?max_deliveries=1")["token"]
        site.call("POST", f"/v1/queues/failing/{token}/release")


def _check_queues(site: Site, level: int, notes: Notes) -> None:
    site.call("POST", f"/v1/queues/jobs/{notes['job']}/ack")
    taken = [site.call("POST", "/v1/queues/jobs/take") for _ in range(3)]
    assert [job and job["value"] for job in taken] == ["first", "second", None]
    if level >= 4:
        assert len(site.call("GET", "/v1/queues/later/delayed")["items"]) == 1
        assert [item["value"] for item in site.call("GET", "/v1/queues/failing/dead")["items"]] == ["dead"]


SCHEDULES = {
    "hourly": {"every": "1h", "value": "report {slot}"},
    "nightly": {"cron": "0 3 * * *", "timezone": "Europe/Berlin", "value": "all"},
}


def _fill_schedules_and_gaps(site: Site, notes: Notes) -> None:
    for name, schedule in SCHEDULES.items():
        site.call("PUT", f"/v1/schedules/reports/{name}", schedule)
    notes["schedules"] = _schedules(site)
    ids = [site.call("POST", "/v1/queues/gaps/items", value)["id"] for value in (b"a", b"cancelled", b"c")]
    assert site.call("POST", f"/v1/queues/gaps/cancel?id={ids[1]}")["cancelled"]


def _check_schedules_and_gaps(site: Site, notes: Notes) -> None:
    assert [each["name"] for each in notes["schedules"]] == [*SCHEDULES]
    assert _schedules(site) == notes["schedules"]
    assert site.call("GET", "/v1/queues/gaps")["waiting"] == 2
    assert [item["value"] for item in site.call("GET", "/v1/queues/gaps/waiting")["items"]] == ["a", "c"]
    taken = [site.call("POST", "/v1/queues/gaps/take") for _ in range(3)]
    assert [job and job["value"] for job in taken] == ["a", "c", None]


def _schedules(site: Site) -> list[dict[str, Any]]:
    """The schedules, without the fields that depend on today's date."""
    kept = ("queue", "name", "every_ms", "cron", "timezone")
    found = site.call("GET", "/v1/schedules")["schedules"]
    return [{name: each[name] for name in kept} for each in found]


# ---- transactions --------------------------------------------------------------------------------


@contextmanager
def transactions(site: Site, notes: Notes) -> Iterator[list[int]]:
    """Runs transactions over several shards until the block ends, which may kill the nodes. Each writer's
    transactions raise all of its counters by one. Yields how many of each writer's were acknowledged."""
    acknowledged, is_over = notes.setdefault("acknowledged", [0] * WRITERS), threading.Event()

    def write(writer: int) -> None:
        raises = [{"op": "incr", "key": key, "by": 1} for key in _counters_of(writer)]
        with suppress(OSError, HTTPException):
            # After an unknown outcome the writer stops, so at most one of its transactions is in doubt.
            while not is_over.is_set() and site.send("POST", "/v1/txn", {"then": raises}).status == 200:
                acknowledged[writer] += 1

    with ThreadPoolExecutor(WRITERS) as threads:
        writers = [threads.submit(write, writer) for writer in range(WRITERS)]
        try:
            yield acknowledged
        finally:
            is_over.set()
    for each in writers:
        each.result()


def _counters_of(writer: int) -> list[str]:
    return [f"txn/{writer}/{number}" for number in range(KEYS_OF_A_TRANSACTION)]


def _check_transactions(site: Site, acknowledged: list[int]) -> None:
    """No transaction is torn, lost or applied twice, and none keeps its keys locked."""
    for writer, count in enumerate(acknowledged):
        raises = [{"op": "incr", "key": key, "by": 1} for key in _counters_of(writer)]
        before = {each["value"] - 1 for each in site.call("POST", "/v1/txn", {"then": raises})["results"]}
        assert before in ({count}, {count + 1}), f"writer {writer} had {count} acknowledged"
