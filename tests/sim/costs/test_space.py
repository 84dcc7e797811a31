"""Space comes back after every operation that removes data, without any further write.

Each row fills a node, and removes all or all but an item. Once history has passed, the tablet and the quota's
count must be nearly as small as before. The operations are those that `states/` lists as freeing, and those
that replace or trim a value.
"""

import re

import pytest
from msgspec.structs import replace

from kvstore.ports.etcd.dispatch import EtcdPort
from kvstore.ports.redis.engine import consumer_groups, tree
from kvstore.ports.redis.resp.port import RedisPort
from kvstore.store.kv import compaction
from tests.sim.costs import etcd_port, http_port, redis_port
from tests.sim.costs.http_port import HOUR
from tests.sim.costs.meter import MeteredNode, numbered
from tests.sim.states import etcd_port as etcd_states
from tests.sim.states import http_port as http_states
from tests.sim.states import redis_port as redis_states
from tests.sim.states.table import FREES
from tests.support.redis_calls import PortClient

COUNT = 40
NAMES = numbered("k", COUNT)
VALUE = "v" * 3000
ITEMS = [name + VALUE for name in NAMES]
LEFT_BYTES_MAX = 5000
"""Of the 120,000 that most rows store. The item that some keep is small."""
FILLS = {
    "K": [f"set K {VALUE * COUNT}"],
    "H": [f"hset H {item} v" for item in ("a", *ITEMS)],
    "L": [f"rpush L {item}" for item in ("a", *ITEMS)],
    "S": [f"sadd S {item}" for item in ("a", *ITEMS)],
    "Z": [f"zadd Z 0 {item}" for item in ("a", *ITEMS)],
    "X": [f"xadd X {number} f {item}" for number, item in enumerate((*ITEMS, "a"), 1)],
    "G": ["xgroup create G g 0 mkstream", *["xadd G 0-* f v"] * 800, "xreadgroup group g c streams G >"],
}
REDIS = """
    del K H L S Z X G | unlink K H L S Z X G | getdel K | getex K px 100 | expire H 1 | pexpire Z 100
    expireat L 1 | pexpireat X 1 | exists K H L S Z X G; flushdb | exists K H L S Z X G; flushall
    hdel H ITEM | srem S ITEM | spop S 99 | lpop L 99 | rpop L 40 | lmpop 1 L right count 40 | lrem L 0 ITEM
    ltrim L 0 0 | ltrim L 1 0 | lpop L; blpop L ITEM 1 | brpop L ITEM 1 | blmpop 1 1 L right count 40
    zrem Z ITEM | zpopmin Z 99 | zpopmax Z 40 | zmpop 1 Z max count 40 | zpopmin Z; bzpopmin Z ITEM 1
    bzpopmax Z ITEM 1 | bzmpop 1 1 Z max count 40 | zremrangebyrank Z 1 -1 | zremrangebylex Z (a +
    zadd Z 1 a; zremrangebyscore Z 0 0 | xdel X NUMBER | xtrim X maxlen 1 | xtrim X minid 41
    xadd X maxlen 1 * f v | xtrim G maxlen 0; xack G g IDS | xtrim G maxlen 0; xgroup|destroy G g
    xtrim G maxlen 0; xgroup|delconsumer G g c | xtrim G maxlen 0; xautoclaim G g c 0 0 count 999
    multi; ltrim L 0 0; rename L new; exec | eval redis.call('ltrim',KEYS[1],0,0) 1 L
    multi; xtrim G maxlen 0; xgroup|delconsumer G g c; copy G new; exec
    set L v | setex H 99 v | psetex Z 99999 v | mset K v S v | getset K v | lset L NUMBER v
    set a v; rename a Z | set a v; copy a X replace | sort none store L | bitop not K none
    sinterstore S none | sunionstore S none | sdiffstore S none | zinterstore Z 1 none | zunionstore Z 1 none
    zdiffstore Z 1 none | zrangestore Z Z 0 0 | script|load return'ITEM'; script|flush
"""
"""A row's keys are filled first. A command with ITEM or NUMBER runs for each item."""


class Http(http_port.Caller):
    def __init__(self, node):
        self._node = node
        self._routes = {route.name: route for route in node.process.api.routes}

    def fill(self, **options):
        self.apply("put", NAMES, value=VALUE, **options)
        return NAMES

    def waiting(self):
        return [self("queue_put", "q", body=item.encode())["id"] for item in ITEMS]

    def jobs(self, **options):
        return [self.take(**options) for _ in self.waiting()]

    def schedules(self):
        names = [f"{number:0100}" for number in range(20 * COUNT)]
        for name in names:
            self("schedule_put", "q", name, body={"every": "1h", "value": "v"})
        return names

    def claims(self, take, ttl="1h"):
        return [(name, self(take, name, body={"ttl": ttl, "value": VALUE})["token"]) for name in NAMES]

    def delete_documents(self, kind):
        names = numbered("d" * 50, 60)
        for name in names:
            self(f"{kind}_put", name, body=http_port.DOCUMENTS[kind])
        for name in names:
            self(f"{kind}_delete", name)


class Etcd(etcd_port.Caller):
    def __init__(self, node):
        self._node, self._port = node, EtcdPort(node.process.etcd.service)

    def fill(self, lease=0):
        self._put_all(NAMES, value=VALUE.encode(), lease=lease)
        return {"key": b"k", "range_end": b"l"}

    def claims(self, take):
        lease = self.lease()
        return [self(take, name=name.encode() * 50, lease=lease) for name in NAMES]


class Redis(redis_port.Caller):
    def __init__(self, node):
        self._node = node
        self._client = PortClient(RedisPort(node.process.api.service.backend, node.process.redis.service))

    def run(self, line):
        for key in sorted(FILLS.keys() & set(re.split("[ ;]", line))):
            self._send(*map(str.split, FILLS[key]))
        line = line.replace("|", " ").replace("IDS", " ".join(f"0-{each + 1}" for each in range(800)))
        for command in line.split("; "):
            each = (
                command.replace("ITEM", item).replace("NUMBER", str(n)) for n, item in enumerate(ITEMS, 1)
            )
            self._send(*map(str.split, dict.fromkeys(each)))


ROWS = {
    Http: {
        "delete": lambda h: [h("delete", key) for key in h.fill()],
        "put": lambda h: [h("put", "k", body=value.encode()) for value in (VALUE * COUNT, "v")],
        "put that expires": lambda h: h.fill(ttl="1s"),
        "touch": lambda h: [h("touch", key, body={"ttl": "1s"}) for key in h.fill()],
        "range_delete": lambda h: (h.fill(), h("range_delete", prefix="k", confirm="*")),
        "batch": lambda h: h.apply("delete", h.fill()),
        "txn": lambda h: h("txn", body={"then": [{"op": "delete", "key": key} for key in h.fill()]}),
        "lease_revoke": lambda h: (h.fill(lease=(lease := h.lease())), h("lease_revoke", lease)),
        "lease_grant that expires": lambda h: h.fill(lease=h("lease_grant", body={"ttl": "1s"})["lease"]),
        "lock that expires": lambda h: h.claims("lock", "1s"),
        "unlock": lambda h: [h("unlock", *each) for each in h.claims("lock")],
        "lock_free": lambda h: [
            h("lock_free", name, fence=h("lock_holder", name)["fence"]) for name, _ in h.claims("lock")
        ],
        "election_free": lambda h: [
            h("election_free", name, fence=h("election", name)["fence"]) for name, _ in h.claims("campaign")
        ],
        "resign": lambda h: [h("resign", *each) for each in h.claims("campaign")],
        "queue_ack": lambda h: [h("queue_ack", "q", token) for token in h.jobs()],
        "queue_turn": lambda h: h("queue_turn", "q", body=HOUR | {"ack": h.jobs()}),
        "queue_cancel": lambda h: [h("queue_cancel", "q", id=each.partition("-")[0]) for each in h.jobs()],
        "queue_cancel of waiting items": lambda h: [
            h("queue_cancel", "q", id=each) for each in h.waiting()[::-1]
        ],
        "schedule_delete": lambda h: [h("schedule_delete", "q", name) for name in h.schedules()],
        "queue_delete": lambda h: (h.jobs(), h("queue_delete", "q")),
        "queue_discard": lambda h: (
            [h("queue_release", "q", token) for token in h.jobs(max_deliveries=1)],
            h("queue_discard", "q"),
        ),
        "limit_reset": lambda h: (
            h("limit_policy_put", "p", body={"by": "user", "rate": "1/day"}),
            [h("limit_check", body={"user": user}) for user in numbered("u" * 50, 100)],
            [
                h("limit_reset", body={"policy": "p", "subject": each})
                for each in numbered("user:" + "u" * 50, 100)
            ],
        ),
        **{f"{kind}_delete": lambda h, kind=kind: h.delete_documents(kind) for kind in http_port.DOCUMENTS},
    },
    Etcd: {
        "DeleteRange": lambda e: e("DeleteRange", **e.fill()),
        "Txn": lambda e: e("Txn", success=[{"request_delete_range": e.fill()}]),
        "LeaseRevoke": lambda e: (e.fill(lease := e.lease()), e("LeaseRevoke", ID=lease)),
        "LeaseGrant that expires": lambda e: e.fill(e("LeaseGrant", TTL=2).ID),
        "Unlock": lambda e: [e("Unlock", key=each.key) for each in e.claims("Lock")],
        "Resign": lambda e: [e("Resign", leader=each.leader) for each in e.claims("Campaign")],
        "Compact": lambda e: e("Compact", revision=e("DeleteRange", **e.fill()).header.revision),
    },
    Redis: {
        " after ".join(reversed(line.split("; "))): lambda r, line=line: r.run(line)
        for line in re.split(r"\s*\n\s*| \| ", REDIS.strip())
    },
}
REMOVE_NOTHING = r"(?i).*keepalive.*|persist|queue_(take|retry|release)"


@pytest.mark.parametrize(
    ("port", "states"), [(Http, http_states), (Etcd, etcd_states), (Redis, redis_states)]
)
def test_every_operation_that_frees_has_a_row(port, states):
    freeing = {
        label.split()[0] for kind, rows in states.ROWS.items() if kind.text == FREES.text for label in rows
    }
    lacking = freeing - {label.split()[0] for label in ROWS[port]}
    assert not [name for name in lacking if not re.fullmatch(REMOVE_NOTHING, name)]


def with_short_history(config):
    return replace(
        config,
        history=replace(config.history, minutes=0.03),
        etcd=replace(config.etcd, history_minutes=0.03),
        sessions=replace(config.sessions, lifetime_s=12.0),
    )


@pytest.mark.slow
@pytest.mark.parametrize(("port", "label"), [(port, label) for port, rows in ROWS.items() for label in rows])
def test_the_space_comes_back(port, label, monkeypatch):
    def stored_bytes():
        return sum(len(key) + len(value) for key, value in node.machine.engine.scan(b"", b"\xff"))

    # Otherwise a shard's newest change record stays, unless it has more than 64 changes or a large value.
    monkeypatch.setattr(compaction, "CHANGES_PER_ENTRY", COUNT // 2)
    monkeypatch.setattr(tree, "FREED_WORK_MAX", 1)
    monkeypatch.setattr(consumer_groups, "PURGED_MAX", 50)
    node = MeteredNode(with_short_history)
    quotas = {"http": {"prefix": "k"}, "etcd": {"etcd": "k"}, "redis": {"redis": 0}}
    for name, scope in quotas.items():
        Http(node)("quota_put", name, body=scope | {"max_bytes": 1 << 30})
    Redis(node).run("set first 1")
    node.script.run(1.0)
    bytes_max = stored_bytes() + LEFT_BYTES_MAX
    ROWS[port][label](port(node))
    assert stored_bytes() > bytes_max or label in ("Compact", "limit_reset"), "the row stores too little"
    node.script.world.run_while(lambda: stored_bytes() > bytes_max, 40.0, 1.0)
    assert stored_bytes() <= bytes_max
    assert sum(each["used_bytes"] for each in Http(node)("quotas")["quotas"]) <= LEFT_BYTES_MAX
