"""The jobs of `everyday`, each for this store and for etcd.

A job is written once for threads and tasks, as steps (`kvstore.client.steps`): it yields the result of each
call, and gets the value back. This module may run with the `kvstore` of an older revision.
"""

import random
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from itertools import count
from typing import Any, NamedTuple, Protocol

from kvstore.client import op
from kvstore.client.steps import Steps
from kvstore.ports.etcd.api.messages import CompareTarget, pb
from kvstore.reserved import prefix_end

TIMEOUT_S = 20.0
TTL_S = 30
SESSION_TTL_S = 24 * 3600
"""Of the lease that holds all of etcd's locks. It outlasts a run without being renewed."""


class Keys:
    """The stored keys, like `k/00123/4`, and names for new ones. Each begins with `tag`."""

    def __init__(self, key_count: int, tag: bytes) -> None:
        self.root = tag + b"k/"
        self.stored = [b"%b%05d/%d" % (self.root, *divmod(number, 10)) for number in range(key_count)]
        self._tag = tag
        self._numbers = count()

    def one(self) -> bytes:
        return random.choice(self.stored)

    def some(self, key_count: int) -> list[bytes]:
        return random.sample(self.stored, key_count)

    def prefix_of_10(self) -> bytes:
        return self.one()[: -len(b"4")]

    def prefix_of_1000(self) -> bytes:
        return self.one()[: -len(b"23/4")]

    def new_prefix(self, kind: bytes) -> bytes:
        return b"%b%b/%d/" % (self._tag, kind, next(self._numbers))

    def new_user(self) -> list[bytes]:
        prefix = self.new_prefix(b"u")
        return [prefix + part for part in (b"mail", b"user", b"wallet")]


class Job(NamedTuple):
    steps: Callable[[Caller, Keys], Steps[int | None]]
    has_several_keys: bool = True
    key_count: int | None = None
    """How many keys it must find or delete. Its steps return that number."""


JOBS = {
    "get": Job(lambda caller, keys: caller.get(keys.one()), has_several_keys=False),
    "put": Job(lambda caller, keys: caller.put(keys.one()), has_several_keys=False),
    "update 1 key": Job(lambda caller, keys: caller.update(keys.one()), has_several_keys=False),
    "get_all 2": Job(lambda caller, keys: caller.get_all(keys.some(2))),
    "get_all 20": Job(lambda caller, keys: caller.get_all(keys.some(20))),
    "commit 2 puts": Job(lambda caller, keys: caller.put_all(keys.some(2))),
    "commit 20 puts": Job(lambda caller, keys: caller.put_all(keys.some(20))),
    "update 2 keys": Job(lambda caller, keys: caller.update_all(keys.some(2))),
    "insert 3 if absent": Job(lambda caller, keys: caller.insert(keys.new_user())),
    "scan 10": Job(lambda caller, keys: caller.scan(keys.prefix_of_10()), key_count=10),
    "first 20 of all": Job(lambda caller, keys: caller.scan(keys.root, limit=20), key_count=20),
    "scan 1000": Job(lambda caller, keys: caller.scan(keys.prefix_of_1000()), key_count=1000),
    "count 10": Job(lambda caller, keys: caller.count(keys.prefix_of_10()), key_count=10),
    "put, delete prefix": Job(lambda caller, keys: caller.put_and_clear(keys.new_prefix(b"d")), key_count=1),
    "grant, put, revoke": Job(
        lambda caller, keys: caller.put_leased(keys.new_prefix(b"l")), has_several_keys=False
    ),
    "lock, unlock": Job(lambda caller, keys: caller.lock(keys.new_prefix(b"m")), has_several_keys=False),
    "put, see it": Job(lambda caller, keys: caller.put_and_see(keys)),
}


class Caller(Protocol):
    """One thread or task in one turn. All callers of a store share its client."""

    def get(self, key: bytes) -> Steps[None]: ...

    def put(self, key: bytes) -> Steps[None]: ...

    def update(self, key: bytes) -> Steps[None]:
        """Read the key, and write it if it is unchanged. Repeats after a conflict."""

    def get_all(self, keys: Sequence[bytes]) -> Steps[None]: ...

    def put_all(self, keys: Sequence[bytes]) -> Steps[None]: ...

    def update_all(self, keys: Sequence[bytes]) -> Steps[None]: ...

    def insert(self, keys: Sequence[bytes]) -> Steps[None]:
        """Read the first key, and write all if it is still absent."""

    def scan(self, prefix: bytes, limit: int | None = None) -> Steps[int]: ...

    def count(self, prefix: bytes) -> Steps[int]: ...

    def put_and_clear(self, prefix: bytes) -> Steps[int]: ...

    def put_leased(self, key: bytes) -> Steps[None]: ...

    def lock(self, name: bytes) -> Steps[None]: ...

    def put_and_see(self, keys: Keys) -> Steps[None]:
        """Put one of ten keys, and wait for its event. The first call opens the watch of their prefix."""

    def close(self) -> None:
        """End the watch, if there is one."""


class Style(NamedTuple):
    """What threads and tasks spell differently. For tasks, all but `iterate` return awaitables."""

    run: Callable[[Steps[Any]], Any]
    within: Callable[[AbstractContextManager[Any], Callable[[Any], Steps[None]]], Any]
    """Runs the steps in a `with` block, and gives them its target."""
    collect: Callable[[Any], Any]
    iterate: Callable[[Any], Any]
    next: Callable[[Any], Any]


class OurCaller:
    def __init__(self, kv: Any, style: Style, value: bytes) -> None:
        self._kv = kv
        self._style = style
        self._value = value
        self._watch: Any = None
        self._watched = b""

    def get(self, key: bytes) -> Steps[None]:
        yield self._kv.get(key)

    def put(self, key: bytes) -> Steps[None]:
        yield self._kv.put(key, self._value)

    def update(self, key: bytes) -> Steps[None]:
        def attempt(txn: Any) -> Steps[None]:
            txn.put(key, (yield txn.get(key)).value)

        yield self._transact(attempt)

    def get_all(self, keys: Sequence[bytes]) -> Steps[None]:
        yield self._kv.get_all(*keys)

    def put_all(self, keys: Sequence[bytes]) -> Steps[None]:
        yield self._kv.commit([], [op.put(key, self._value) for key in keys])

    def update_all(self, keys: Sequence[bytes]) -> Steps[None]:
        def attempt(txn: Any) -> Steps[None]:
            for item in (yield txn.get_all(*keys)):
                txn.put(item.key, item.value)

        yield self._transact(attempt)

    def insert(self, keys: Sequence[bytes]) -> Steps[None]:
        def attempt(txn: Any) -> Steps[None]:
            if (yield txn.get(keys[0])) is None:
                for key in keys:
                    txn.put(key, self._value)

        yield self._transact(attempt)

    def scan(self, prefix: bytes, limit: int | None = None) -> Steps[int]:
        return len((yield self._style.collect(self._kv.scan(prefix=prefix, limit=limit))))

    def count(self, prefix: bytes) -> Steps[int]:
        return (yield self._kv.count(prefix=prefix))

    def put_and_clear(self, prefix: bytes) -> Steps[int]:
        yield from self.put(prefix + b"a")
        return (yield self._kv.delete_range(prefix))

    def put_leased(self, key: bytes) -> Steps[None]:
        def block(lease: Any) -> Steps[None]:
            yield self._kv.put(key, self._value, lease=lease.id)

        yield self._style.within(self._kv.grant(TTL_S), block)

    def lock(self, name: bytes) -> Steps[None]:
        def block(held: Any) -> Steps[None]:
            yield from ()

        yield self._style.within(self._kv.lock(name, ttl=TTL_S), block)

    def put_and_see(self, keys: Keys) -> Steps[None]:
        if self._watch is None:
            self._watched = keys.new_prefix(b"w")
            self._watch = self._kv.watch(prefix=self._watched, snapshot=True)
            yield self._style.next(self._watch)
        yield from self.put(b"%b%d" % (self._watched, random.randrange(10)))
        yield self._style.next(self._watch)

    def close(self) -> None:
        if self._watch is not None:
            self._watch.close()

    def _transact(self, attempt: Callable[[Any], Steps[None]]) -> Any:
        return self._kv.transact(lambda txn: self._style.run(attempt(txn)))


class EtcdClient:
    """etcd's calls on a channel of `grpc` or `grpc.aio`. They take the request's fields as keywords."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self.range = self._unary("etcdserverpb.KV", "Range")
        self.put = self._unary("etcdserverpb.KV", "Put")
        self.delete_range = self._unary("etcdserverpb.KV", "DeleteRange")
        self.txn = self._unary("etcdserverpb.KV", "Txn")
        self.grant = self._unary("etcdserverpb.Lease", "LeaseGrant")
        self.revoke = self._unary("etcdserverpb.Lease", "LeaseRevoke")
        self.lock = self._unary("v3lockpb.Lock", "Lock")
        self.unlock = self._unary("v3lockpb.Lock", "Unlock")
        self._watch = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )

    def watch(self, **fields: Any) -> Any:
        return self._watch(iter([pb.WatchRequest(create_request=fields)]))

    def _unary(self, service: str, name: str) -> Callable[..., Any]:
        request, response = getattr(pb, f"{name}Request"), getattr(pb, f"{name}Response")
        stub = self._channel.unary_unary(f"/{service}/{name}", request.SerializeToString, response.FromString)
        return lambda **fields: stub(request(**fields), timeout=TIMEOUT_S)


class EtcdCaller:
    def __init__(self, etcd: EtcdClient, session: int, style: Style, value: bytes) -> None:
        self._etcd = etcd
        self._session = session
        self._style = style
        self._value = value
        self._watch: Any = None
        self._events: Any = None
        self._watched = b""

    def get(self, key: bytes) -> Steps[None]:
        yield self._etcd.range(key=key)

    def put(self, key: bytes) -> Steps[None]:
        yield self._etcd.put(key=key, value=self._value)

    def update(self, key: bytes) -> Steps[None]:
        return self.update_all([key])

    def get_all(self, keys: Sequence[bytes]) -> Steps[None]:
        yield from self._items(keys)

    def put_all(self, keys: Sequence[bytes]) -> Steps[None]:
        yield self._put_if(keys, {})

    def update_all(self, keys: Sequence[bytes]) -> Steps[None]:
        while True:
            items = yield from self._items(keys)
            if (yield self._put_if(keys, {item.key: item.mod_revision for item in items})).succeeded:
                return

    def insert(self, keys: Sequence[bytes]) -> Steps[None]:
        if not (yield self._etcd.range(key=keys[0])).kvs:
            yield self._put_if(keys, {keys[0]: 0})

    def scan(self, prefix: bytes, limit: int | None = None) -> Steps[int]:
        answer = yield self._etcd.range(key=prefix, range_end=prefix_end(prefix), limit=limit)
        # Protobuf makes Python's objects only when they are read, and our client has made them all.
        return len([(item.key, item.value) for item in answer.kvs])

    def count(self, prefix: bytes) -> Steps[int]:
        return (yield self._etcd.range(key=prefix, range_end=prefix_end(prefix), count_only=True)).count

    def put_and_clear(self, prefix: bytes) -> Steps[int]:
        yield from self.put(prefix + b"a")
        return (yield self._etcd.delete_range(key=prefix, range_end=prefix_end(prefix))).deleted

    def put_leased(self, key: bytes) -> Steps[None]:
        lease = yield self._etcd.grant(TTL=TTL_S)
        yield self._etcd.put(key=key, value=self._value, lease=lease.ID)
        yield self._etcd.revoke(ID=lease.ID)

    def lock(self, name: bytes) -> Steps[None]:
        held = yield self._etcd.lock(name=name, lease=self._session)
        yield self._etcd.unlock(key=held.key)

    def put_and_see(self, keys: Keys) -> Steps[None]:
        if self._watch is None:
            self._watched = keys.new_prefix(b"w")
            self._watch = self._etcd.watch(key=self._watched, range_end=prefix_end(self._watched))
            self._events = self._style.iterate(self._watch)
            yield self._style.next(self._events)
        yield from self.put(b"%b%d" % (self._watched, random.randrange(10)))
        yield self._style.next(self._events)

    def close(self) -> None:
        if self._watch is not None:
            self._watch.cancel()

    def _items(self, keys: Sequence[bytes]) -> Steps[list[Any]]:
        answer = yield self._etcd.txn(success=[{"request_range": {"key": key}} for key in keys])
        return [each.response_range.kvs[0] for each in answer.responses]

    def _put_if(self, keys: Sequence[bytes], revisions: dict[bytes, int]) -> Any:
        compares = [
            {"key": key, "target": CompareTarget.MOD, "mod_revision": revision}
            for key, revision in revisions.items()
        ]
        puts = [{"request_put": {"key": key, "value": self._value}} for key in keys]
        return self._etcd.txn(compare=compares, success=puts)
