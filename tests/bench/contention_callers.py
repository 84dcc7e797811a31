"""A client process of `contention`. Answers each `Order` on its input with one line, both in JSON.

It may run with the `kvstore` of an older revision, and so uses only its client and etcd's messages.
"""

import random
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import batched
from typing import Any, Literal, Protocol

import grpc
import msgspec

from kvstore.client import Client, op
from kvstore.errors import KvError
from kvstore.ports.etcd.api.messages import CompareTarget, pb
from kvstore.reserved import prefix_end

TIMEOUT_S = 5.0
SETUP_TIMEOUT_S = 60.0
OPENING = 1000
"""The first balance of each key."""
READ_KEY_COUNT = 10_000
READ_VALUE_BYTES = 100
FILL_COUNT = 100

Kind = Literal["transfer", "purchase", "get_all"]


class Workload(msgspec.Struct, frozen=True):
    kind: Kind
    size: int
    """The accounts of all transfers, the wallets of all purchases, or the keys of one `get_all`."""
    prefix: str

    @property
    def key_count(self) -> int:
        """For purchases, the first key is the shared count."""
        return {"transfer": self.size, "purchase": 1 + self.size, "get_all": READ_KEY_COUNT}[self.kind]

    def keys(self) -> list[bytes]:
        return [f"{self.prefix}{number:04}".encode() for number in range(self.key_count)]


class Fill(msgspec.Struct, frozen=True, tag=True):
    """Writes the opening balances."""


class Total(msgspec.Struct, frozen=True, tag=True):
    """Answered by the sum of all balances."""


class Run(msgspec.Struct, frozen=True, tag=True):
    """Answered by a `Tally` for each of `callers`, which are their numbers among those of all processes."""

    callers: list[int]
    end_s: float
    """By `time.monotonic`, which is the same in all processes of a machine."""


Order = Fill | Total | Run


class Tally(msgspec.Struct):
    """What one caller has done. Its last call outlasts the round, and is not `in_time`."""

    attempts: int = 0
    successes: int = 0
    in_time: int = 0
    failures: int = 0
    times_ms: list[float] = []


class Store(Protocol):
    failure: type[Exception]

    def put_all(self, keys: Sequence[bytes], value: bytes) -> None: ...

    def get_all(self, keys: Sequence[bytes]) -> object: ...

    def values(self, prefix: bytes) -> list[bytes]: ...

    def transfer(self, giver: bytes, taker: bytes, tally: Tally) -> None:
        """Read both balances, and move one unit if they are unchanged. Counts each attempt in `tally`."""


class Ours:
    failure: type[Exception] = KvError

    def __init__(self, address: str) -> None:
        self._kv = Client(address, timeout=TIMEOUT_S)

    def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        self._kv.commit([], [op.put(key, value) for key in keys], timeout=SETUP_TIMEOUT_S)

    def get_all(self, keys: Sequence[bytes]) -> object:
        return self._kv.get_all(*keys)

    def values(self, prefix: bytes) -> list[bytes]:
        return [item.value for item in self._kv.scan(prefix=prefix, timeout=SETUP_TIMEOUT_S)]

    def transfer(self, giver: bytes, taker: bytes, tally: Tally) -> None:
        def attempt(txn: Any) -> None:
            tally.attempts += 1
            given, taken = (int(item.value) for item in txn.get_all(giver, taker))
            txn.put(giver, str(given - 1))
            txn.put(taker, str(taken + 1))

        self._kv.transact(attempt)


class Etcd:
    failure: type[Exception] = grpc.RpcError

    def __init__(self, address: str) -> None:
        channel = grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])
        self._stub = channel.unary_unary(
            "/etcdserverpb.KV/Txn", pb.TxnRequest.SerializeToString, pb.TxnResponse.FromString
        )

    def put_all(self, keys: Sequence[bytes], value: bytes) -> None:
        self._put(dict.fromkeys(keys, value), [], SETUP_TIMEOUT_S)

    def get_all(self, keys: Sequence[bytes], timeout_s: float = TIMEOUT_S) -> list[Any]:
        request = pb.TxnRequest(success=[{"request_range": {"key": key}} for key in keys])
        return [each.response_range.kvs[0] for each in self._stub(request, timeout=timeout_s).responses]

    def values(self, prefix: bytes) -> list[bytes]:
        request = pb.TxnRequest(success=[{"request_range": {"key": prefix, "range_end": prefix_end(prefix)}}])
        [response] = self._stub(request, timeout=SETUP_TIMEOUT_S).responses
        return [item.value for item in response.response_range.kvs]

    def transfer(self, giver: bytes, taker: bytes, tally: Tally) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            tally.attempts += 1
            items = self.get_all([giver, taker], deadline - time.monotonic())
            given, taken = (int(item.value) for item in items)
            balances = {giver: b"%d" % (given - 1), taker: b"%d" % (taken + 1)}
            if self._put(balances, items, deadline - time.monotonic()):
                return

    def _put(self, values: Mapping[bytes, bytes], unchanged: Sequence[Any], timeout_s: float) -> bool:
        compares = [
            {"key": item.key, "target": CompareTarget.MOD, "mod_revision": item.mod_revision}
            for item in unchanged
        ]
        puts = [{"request_put": {"key": key, "value": value}} for key, value in values.items()]
        return self._stub(pb.TxnRequest(compare=compares, success=puts), timeout=timeout_s).succeeded


STORES: dict[str, Callable[[str], Store]] = {"ours": Ours, "etcd": Etcd}


class Callers:
    def __init__(self, store: Store, workload: Workload) -> None:
        self._store = store
        self._workload = workload
        self._keys = workload.keys()

    def obey(self, order: Order) -> object:
        match order:
            case Fill():
                value = b"%0*d" % (READ_VALUE_BYTES if self._workload.kind == "get_all" else 0, OPENING)
                for keys in batched(self._keys, FILL_COUNT, strict=False):
                    self._store.put_all(keys, value)
                return None
            case Total():
                return sum(map(int, self._store.values(self._workload.prefix.encode())))
            case Run(callers, end_s):
                with ThreadPoolExecutor(len(callers)) as threads:
                    return list(threads.map(partial(self._call_until, end_s), callers))

    def _call_until(self, end_s: float, caller: int) -> Tally:
        tally = Tally()
        while (began_s := time.monotonic()) < end_s:
            try:
                self._call(caller, tally)
            except self._store.failure:
                tally.failures += 1
            else:
                tally.successes += 1
                tally.in_time += time.monotonic() < end_s
            tally.times_ms.append(1000 * (time.monotonic() - began_s))
        return tally

    def _call(self, caller: int, tally: Tally) -> None:
        match self._workload.kind:
            case "transfer":
                giver, taker = random.sample(self._keys, 2)
                self._store.transfer(giver, taker, tally)
            case "purchase":
                self._store.transfer(self._keys[1 + caller], self._keys[0], tally)
            case "get_all":
                tally.attempts += 1
                self._store.get_all(random.sample(self._keys, self._workload.size))


def main(api: str, address: str, workload: str) -> None:
    callers = Callers(STORES[api](address), msgspec.json.decode(workload, type=Workload))
    for line in sys.stdin:
        print(msgspec.json.encode(callers.obey(msgspec.json.decode(line, type=Order))).decode(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
