"""The workload, made from the store's table of ops. For each op there is an action that makes the cluster
apply it, or a reason why no client can. `test_copies.py` fails for an op that has neither."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from random import Random
from typing import Any

from kvstore.store.ops import OPS
from tests.sim.clients.access_clients import hashes
from tests.sim.runs.copies.ports import ANN, ROOT, Failed, Ports
from tests.sim.world.cluster import SimCluster
from tests.sim.world.threads import sleep

type Action = Callable[[User], object]
ACTIONS: dict[str, list[Action]] = {}
"""By the name of an op."""
NOT_BY_CLIENTS = {
    "restore.": "backups and restores propose them",
    "etcd.EtcdRestore": "restores propose it",
    "redis.RedisRestore": "restores propose it",
    "txn.Pause": "backups propose it",
    "stream.": "change readers propose them",
    "standby.": "mirrors and promotions propose them",
    "switchover.": "they change nothing that is copied",
    "splits.": "the scenario's splits propose them",
    "txn.Ask": "the faults cause it, when they kill a coordinator",
    "majority_loss.": "a recovery ends all streams, and the next copy is that of an ordinary cluster",
    "kv.SetLimits": "it holds settings, of which each cluster has its own",
    "kv.CompactHistory": "it deletes only history",
    "key_index.": "each cluster builds its own",
    "kv.LowerHistoryBound": "it depends on the disks, of which each cluster has its own",
    "kv.BoundHistory": "it holds a setting, of which each cluster has its own",
    "kv.SeparateValues": "leaders propose it after the first large value",
    "redis.ShrinkAndTouch": "it takes the place of WriteAndTouch only on a full disk",
    "redis.DropStaged": "it deletes only hidden records, after a refusal",
    "etcd.EtcdShrink": "EtcdLargeShrink takes its place",
    "leases.Attach": "AttachCurrent takes its place at a node with a replica of the home",
    "kv.Expire": "ExpireUntil takes its place",
    "redis.ExpireAndNotify": "ExpireUntil takes its place",
    "outages.": "leaders propose it after the faults",
    "long_outages.": "leaders propose it after the faults",
    "locks.Wait": "it differs from Enter only for waiters, which no copy has",
    "locks.Poll": "it differs from Enter only for waiters, which no copy has",
    "queues.IndexHolds": "each cluster builds its own",
    "queues.Lapse": "it writes what Fail or Excuse would",
    "queues.ExcuseHolds": "promotions and cancelled switchovers propose it",
    "queues.Cancel": "CancelAny takes its place",
    "queues.Enqueue": "Append takes its place",
    "queues.Take": "TakeInTurn takes its place",
    "queues.TakeInTurn": "TakeMany takes its place",
}
"""By the name of an op, or of a package with a dot."""
LONG_S, BRIEF_S = 3000, 2
"""Times to live that outlast a run, and that end during it."""
THINK_S = 0.15
LOCKS = ("locks/lock", "locks/semaphore", "elections/election")
TRIPLET = b"thrice"
"""Begins a value that one transaction writes to three of etcd's keys."""
JOB_COUNTS = "job-count"
"""The keys with this prefix add up to the length of the queue `counted`."""
DATABASES = (0, 1)
SCRIPTS = [f"return({number})" for number in range(3)]
COUNTER = {"policy": "calls", "subject": "user:ann"}


def op_names() -> dict[int, str]:
    """Such as `kv.Put`, by code."""
    return {
        code: f"{op.shape.__module__.split('.')[2]}.{op.shape.__name__}" for code, op in sorted(OPS.items())
    }


class Workload:
    """`only` names the actions. Otherwise the seed gives each op a weight."""

    def __init__(self, cluster: SimCluster, rng: Random, only: tuple[str, ...] | None = None) -> None:
        self.cluster, self.rng = cluster, rng
        drawn = [each for name in op_names().values() for each in ACTIONS.get(name, ())]
        self._actions = [each for each in dict.fromkeys(drawn) if only is None or each.__name__ in only]
        self._weights = [rng.choice((1, 1, 2, 8)) for _ in self._actions]
        self.pause_count = self.request_count = 0
        """The pauses and the requests that are under way."""

    def prepare(self) -> None:
        """Creates what the actions rely on. Raises: Failed."""
        root = User(self)
        root.http("PUT", "/v1/auth", {"mode": "on", "admin": {"name": "root", "tokens": hashes(ROOT)}})
        grants = [f"{kind} k" for kind in ("read", "write", "etcd-read", "etcd-write")]
        root.http("PUT", "/v1/roles/writer", {"grants": grants})
        root.http("PUT", "/v1/users/ann", {"roles": ["writer"], "tokens": hashes(ANN)})
        root.http("PUT", "/v1/limits/policies/calls", {"by": "user", "rate": "900/day", "prefetch": 0.1})
        root.http("PUT", "/v1/caches/pages", {"capacity": "1MiB"})
        past = root.http("PUT", "/v1/kv/past", "1")["revision"]
        root.http("PUT", "/v1/kv/past-revision", past)
        root.http("DELETE", "/v1/kv/past", identity="once")
        root.http("DELETE", "/v1/kv/past")  # If this method is repeated, that one only replays its result.
        set_mode(root)

    def run(self) -> None:
        """The life of one client."""
        user = User(self)
        while True:
            with suppress(Failed):
                self.rng.choices(self._actions, self._weights)[0](user)
                self.cluster.count("actions")
            sleep(self.rng.uniform(0, THINK_S))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Holds the clients between two requests, mostly in the middle of an action."""
        self.pause_count += 1
        try:
            while self.request_count:
                sleep(0.01)
            yield
        finally:
            self.pause_count -= 1


class User(Ports):
    def __init__(self, workload: Workload, token: str = ROOT) -> None:
        super().__init__(workload.cluster, workload.rng, token)
        self.workload = workload

    def _ask(self, *arguments: Any) -> Any:
        while self.workload.pause_count:
            sleep(0.01)
        self.workload.request_count += 1
        try:
            return super()._ask(*arguments)
        finally:
            self.workload.request_count -= 1

    def name(self, prefix: str, count: int = 4) -> str:
        """One of a few, so that actions meet."""
        return f"{prefix}{self.rng.randrange(count)}"

    def value(self) -> str:
        return str(self.rng.randrange(1, 10**9))

    def ttl_s(self) -> int:
        return LONG_S * self.rng.randint(1, 3)

    def maybe(self) -> bool:
        return self.rng.random() < 0.5

    def anyone(self) -> User:
        """An administrator, or a user whose grants are checked."""
        return User(self.workload, self.rng.choice((ROOT, ANN)))


def causes(package: str, names: str) -> Callable[[Action], Action]:
    def register(action: Action) -> Action:
        for name in names.split():
            ACTIONS.setdefault(f"{package}.{name}", []).append(action)
        return action

    return register


# ---- keys ----------------------------------------------------------------------------------------


@causes("kv", "Put")
def put(user: User) -> None:
    user.http("PUT", f"/v1/kv/{user.name('k', 12)}" + f"?ttl={user.ttl_s()}" * user.maybe(), user.value())


@causes("kv", "ExpireUntil")
def put_briefly(user: User) -> None:
    user.http("PUT", f"/v1/kv/{user.name('brief')}?ttl={BRIEF_S}", user.value())


@causes("kv", "Delete DeleteRange")
def delete(user: User) -> None:
    key = user.name("k", 12)
    user.http("DELETE", f"/v1/kv/{key}" if user.maybe() else f"/v1/kv?prefix={key}&confirm=*")


@causes("kv", "Incr ExpiringIncr")
def increment(user: User) -> None:
    user.http("POST", f"/v1/kv/{user.name('k', 12)}?op=incr", {"ttl": user.ttl_s()} if user.maybe() else {})


@causes("kv", "Touch")
def touch(user: User) -> None:
    user.http("POST", f"/v1/keys/{user.name('k', 12)}/touch", {"ttl": user.ttl_s() if user.maybe() else None})


@causes("txn", "Txn Prepare Decide Finish")
def transact(user: User) -> None:
    first, *others = user.rng.sample(range(12), user.rng.randint(1, 3))
    puts = [{"op": "put", "key": f"k{each}", "value": user.value()} for each in others]
    user.http(
        "POST", "/v1/txn", {"then": [{"op": user.rng.choice(("incr", "delete")), "key": f"k{first}"}, *puts]}
    )


# ---- leases, locks and queues --------------------------------------------------------------------


@causes("leases", "Grant GrantTo AttachCurrent Revoke RevokeLiving Ended ShardDone")
def change_lease(user: User) -> None:
    """As a service that registers again. Its key leaves a lease, or ends with it. Ids are used again."""
    key, lease = user.name("k"), user.name("lease", 6)
    with suppress(Failed):
        user.anyone().http("POST", "/v1/leases", {"id": lease, "ttl": user.ttl_s()})
    attached = f"&lease={lease}" * (user.rng.random() < 0.8)
    replaced = user.http("PUT", f"/v1/kv/{key}?prev=1{attached}", user.value()).get("prev") or {}
    identity = user.rng.choice(("", user.rng.randbytes(8).hex()))
    user.http("DELETE", f"/v1/leases/{replaced.get('lease') or user.name('lease', 6)}", identity=identity)


@causes("leases", "Renew RenewGenerations Own")
def keep_lease_briefly(user: User) -> None:
    user, lease = user.anyone(), user.name("brief", 2)
    with suppress(Failed):
        user.http("POST", "/v1/leases", {"id": lease, "ttl": BRIEF_S})
    user.http("PUT", f"/v1/kv/{user.name('k', 12)}?lease={lease}", user.value())
    user.http("PUT", f"/v1/leases/{lease}/keepalive")


@causes("locks", "Enter EnterSemaphore Renew Leave Stamp Free")
def lock(user: User) -> None:
    path = user.rng.choice(LOCKS)
    wanted = {"ttl": BRIEF_S, "wait": 0, "value": "me"} | ({"permits": 2} if "semaphore" in path else {})
    held = user.http("POST", f"/v1/{path}", wanted)
    user.http("PUT", f"/v1/{path}/{held['token']}/keepalive")
    if user.maybe():
        user.http("DELETE", f"/v1/{path}" + user.rng.choice((f"/{held['token']}", f"?fence={held['fence']}")))


@causes("queues", "Append TakeMany Extend Acknowledge GiveBack Purge")
def work(user: User) -> None:
    queue = f"/v1/queues/{user.name('queue', 2)}"
    for _ in range(user.rng.randint(1, 2)):
        user.http("POST", f"{queue}/items", user.value())
    held = f"{queue}/" + user.http("POST", f"{queue}/take?ttl={user.ttl_s()}")["token"]
    ends = [("POST", f"{held}/{end}") for end in ("ack", "release", f"release?delay={LONG_S}")]
    user.http(*user.rng.choice((*ends, ("PUT", f"{held}/keepalive"), ("DELETE", queue))))


@causes("queues", "Undeliver CancelAny Excuse")
def call_off_jobs(user: User) -> None:
    queue = "/v1/queues/called-off"
    user.http("POST", f"{queue}/batch", {"items": [{"value": "a"}, {"value": "b"}]})
    jobs = user.http("POST", f"{queue}/turn", {"take": 2, "ttl": LONG_S})["jobs"]
    for job, end in zip(jobs, ("{token}/release?unstarted=1", "cancel?id={id}"), strict=False):
        user.http("POST", f"{queue}/{end.format_map(job)}")
    for job in user.http("POST", f"{queue}/turn", {"take": 1, "ttl": LONG_S})["jobs"]:
        user.http("POST", f"{queue}/{job['token']}/release?excused=1&delay={LONG_S}")


@causes("queues", "Fail ClearDead")
def fail_jobs(user: User) -> None:
    queue = "/v1/queues/failing"
    for delay_s in (0, LONG_S):
        user.http("POST", f"{queue}/items?delay={delay_s}", user.value())
    token = user.http("POST", f"{queue}/take?ttl={LONG_S}&max_deliveries=1")["token"]
    user.http(*user.rng.choice((("POST", f"{queue}/retry"), ("DELETE", f"{queue}/dead"))))
    user.http("POST", f"{queue}/{token}/release?error=failed")


@causes("queues", "Complete")
def work_in_transactions(user: User) -> None:
    job = {"op": "enqueue", "queue": "counted", "value": "job"}
    user.http("POST", "/v1/txn", {"then": [{"op": "incr", "key": user.name(JOB_COUNTS, 3)}, job]})
    token = user.http("POST", f"/v1/queues/counted/take?ttl={LONG_S}")["token"]
    ack = {"op": "ack", "queue": "counted", "token": token}
    user.http("POST", "/v1/txn", {"then": [{"op": "incr", "key": user.name(JOB_COUNTS, 3), "by": -1}, ack]})


# ---- applications, users and quotas --------------------------------------------------------------


@causes("counters", "Charge Take GiveBack Reset")
def limit(user: User) -> None:
    if user.maybe():
        user.http("POST", "/v1/limits/reset", COUNTER)
    user.http("POST", "/v1/limits/check", {"user": "ann"})
    wanted = {"policy": "calls", "user": "ann", "wanted": 2}
    at_ms = user.http("POST", "/v1/limits/allowances", wanted)["at_ms"]
    user.http("POST", "/v1/limits/allowances", wanted | {"unused": 1, "at_ms": at_ms})


@causes("counters", "StrictCharge")
def limit_strictly(user: User) -> None:
    user.http("PUT", "/v1/limits/policies/logins", {"by": "key", "rate": "900/day", "on_full": "closed"})
    user.http("POST", "/v1/limits/check", {"key": "k"})


@causes("kv", "Put")
def define(user: User) -> None:
    number = user.rng.randint(1, 99)
    definitions = {
        "experiments": {"variants": {"old": number, "new": 1}},
        "limits/policies": {"by": "ip", "rate": f"{number}/hour"},
        "caches": {"capacity": f"{number}0KiB"},
        "roles": {"grants": [f"read {number}"]},
        "users": {"roles": ["writer"] * user.maybe()},
    }
    kind = user.rng.choice(list(definitions))
    path = f"/v1/{kind}/{user.name('name', 2)}"
    user.http("PUT", "/v1/caches/pages/home", user.value())
    user.http(*(("PUT", path, definitions[kind]) if number > 30 else ("DELETE", path)))


@causes("kv", "Put")
def set_mode(user: User) -> None:
    user.http("PUT", "/v1/auth", {"mode": user.rng.choice(("on", "off", "observe"))})


@causes("quotas", "Refuse")
def exceed_quota(user: User) -> None:
    if user.rng.random() < 0.2:
        user.http("DELETE", "/v1/quotas/few")
    elif user.maybe():
        user.http("PUT", "/v1/quotas/few", {"prefix": "few", "max_keys": user.rng.randint(1, 3)})
    user.http("DELETE", f"/v1/kv/{user.name('few', 8)}")
    puts = [{"op": "put", "key": user.name("few", 8), "value": user.value()} for _ in range(2)]
    user.http("POST", "/v1/batch", {"ops": [*puts, {"op": "delete", "key": "few0"}]})


# ---- the etcd port -------------------------------------------------------------------------------


@causes("etcd", "EtcdOpen EtcdTxn EtcdLargeShrink EtcdCompact")
def etcd_write(user: User) -> None:
    answer = user.etcd("Put", key=user.name("k", 8).encode(), value=user.value().encode())
    if user.maybe():
        user.etcd("DeleteRange", key=user.name("k", 8).encode())
    if user.rng.random() < 0.2:
        user.etcd("Compact", revision=answer["header"]["revision"])


@causes("etcd", "EtcdAdvance")
def etcd_import(user: User) -> None:
    answer = user.etcd("Put", key=user.name("k", 8).encode(), value=user.value().encode())
    revision = int(answer["header"]["revision"]) + user.rng.choice((0, 3, 5_000_000))
    user.http("POST", "/v1/etcd/import", {"items": [], "source_revision": revision})


@causes("etcd", "EtcdLargeTxn")
def etcd_transact(user: User) -> None:
    value = TRIPLET + user.value().encode()
    puts = [{"key": b"k%d" % each, "value": value} for each in user.rng.sample(range(8), 3)]
    user.etcd("Txn", success=[{"request_put": each} for each in puts])


@causes("etcd", "EtcdCountingTxn EtcdCountingShrink")
def etcd_write_and_count(user: User) -> None:
    count = {"request_range": {"key": b"k", "range_end": b"l", "count_only": True}}
    put = {"key": user.name("k", 8).encode(), "value": user.value().encode()}
    user.etcd("Txn", success=[{"request_put": put}, count])
    user.etcd("Txn", success=[{"request_delete_range": {"key": user.name("k", 8).encode()}}, count])


@causes("etcd", "EtcdRenew EtcdRenewGeneration EtcdRevoke EtcdRevokeGeneration")
def etcd_change_lease(user: User) -> None:
    user, lease = user.anyone(), user.rng.randint(1, 5)
    with suppress(Failed):
        user.etcd("LeaseGrant", ID=lease, TTL=user.ttl_s())
    user.etcd("LeaseKeepAlive", ID=lease)
    answer = user.etcd(
        "Put", key=user.name("k").encode(), value=user.value().encode(), lease=lease, prev_kv=True
    )
    user.etcd("LeaseRevoke", ID=answer.get("prev_kv", {}).get("lease", user.rng.randint(1, 5)))


# ---- the Redis port ------------------------------------------------------------------------------

REDIS_WRITES = (
    "SET string{n} {value}",
    "MULTI; INCR string0; SET string1 {value} EX {ttl}; EXEC",
    "HSET hash{n} {member} {value}; HDEL hash{n} {other}",
    "RPUSH list{n} {value} {member}; LINSERT list{n} BEFORE {other} {value}; LTRIM list{n} -6 -1",
    "SADD set{n} {member}; SREM set{n} {other}",
    "ZADD sorted{n} {value} {member}; ZREM sorted{n} {other}",
    "XADD stream{n} MAXLEN 4 * {member} {value}; XGROUP CREATE stream{n} group 0",
    "XADD stream{n} * a {value}; XGROUP CREATE stream{n} group 0; "
    "XREADGROUP GROUP group {member} STREAMS stream{n} >",
    "EXPIRE {kind}{n} {ttl}",
    "PERSIST {kind}{n}",
    "RENAME {kind}0 {kind}1",
    "COPY {kind}1 {kind}0 REPLACE",
    "DEL {kind}{n}",
    "SCRIPT LOAD {script}",
)


@causes("redis", "Write")
def redis_write(user: User) -> None:
    pipeline = "; ".join(user.rng.sample(REDIS_WRITES, 3)).format(
        n=user.rng.randrange(2),
        kind=user.rng.choice(("string", "hash", "list", "set", "sorted", "stream")),
        value=user.value(),
        member=user.name("m"),
        other=user.name("m"),
        ttl=user.ttl_s(),
        script=user.rng.choice(SCRIPTS),
    )
    user.redis(user.rng.choice(DATABASES), *pipeline.split("; "))


@causes("redis", "WriteAndTouch")
def redis_touch(user: User) -> None:
    user.redis(0, f"SETRANGE page 5000 {user.value()}")
    user.redis(0, f"EXPIRE page {user.ttl_s()}")


@causes("redis", "StageWrites StageAnswer CommitStaged")
def redis_large_command(user: User) -> None:
    user.redis(0, "MULTI", *(f"GETSET part{number} {user.value() * 100}" for number in range(9)), "EXEC")


@causes("kv", "ExpireUntil")
def redis_write_briefly(user: User) -> None:
    key = user.name("brief", 2)
    user.redis(1, f"SADD {key} a", f"EXPIRE {key} {BRIEF_S} NX")
    if user.rng.random() < 0.1:
        user.redis(1, f"CONFIG SET notify-keyspace-events {user.rng.choice(('Ex', 'KEA', ''))}")


@causes("redis", "WriteShrink")
def redis_flush(user: User) -> None:
    user.redis(1, "FLUSHDB")
