"""What the cost of each method of the etcd port grows with. `KEY` has the large value."""

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from tests.sim.costs.meter import around, batched, numbered
from tests.support.etcd_calls import LocalCall

KEY = b"p/k"
ALL = {"key": b"p/", "range_end": b"p0"}
NAMES = ALL | {"limit": 5, "keys_only": True}
LEASE = 1
"""The keys of this lease are the `members`."""

ROWS = {
    "": {
        "Range of names": lambda e: e("Range", **NAMES),
        "Range of names, reversed": lambda e: e("Range", **NAMES, sort_order=2),
        "Range of names, earlier": lambda e: e("Range", **NAMES, revision=e.earlier),
        "Range of one name": lambda e: e("Range", key=KEY, keys_only=True),
        "Range of one key, earlier": lambda e: e("Range", key=KEY, revision=e.earlier),
        "Range that counts": lambda e: e("Range", **ALL, count_only=True),
        "Range that counts, earlier": lambda e: e("Range", **ALL, count_only=True, revision=e.earlier),
        "RangeStream": lambda e: e("RangeStream", **NAMES),
        "Watch": lambda e: e("Watch", create_request=ALL),
        "Put over a large value": lambda e: e("Put", key=e.large(), lease=LEASE),
        "DeleteRange": lambda e: e("DeleteRange", key=e.large()),
        "DeleteRange of a range": lambda e: e("DeleteRange", key=e.large(), range_end=b"p0"),
        "Txn": lambda e: e(
            "Txn",
            compare=[{"key": KEY, "target": 2, "result": 1, "mod_revision": 0}],
            success=[{"request_put": {"key": e.large()}}],
        ),
        "Txn that counts and writes": lambda e: e(
            "Txn", success=[{"request_range": ALL | {"count_only": True}}, {"request_put": {"key": b"a"}}]
        ),
        "LeaseGrant": lambda e: e.lease(),
        "LeaseRevoke": lambda e: (e.large(lease := e.lease()), e("LeaseRevoke", ID=lease)),
        "LeaseKeepAlive": lambda e: e("LeaseKeepAlive", ID=LEASE),
        "LeaseTimeToLive": lambda e: e("LeaseTimeToLive", ID=LEASE),
        "Lock": lambda e: e("Lock", name=b"%d" % e.lease(), lease=LEASE),
        "Unlock": lambda e: e("Unlock", key=e("Lock", name=b"lock", lease=LEASE).key),
        "Campaign": lambda e: e.leader(),
        "Proclaim": lambda e: e("Proclaim", leader=e.leader(), value=b"v"),
        "Leader": lambda e: e("Leader", name=e.leader().name),
        "Observe": lambda e: e("Observe", name=e.leader().name),
        "Resign": lambda e: e("Resign", leader=e.leader()),
        "Status": lambda e: e("Status"),
    },
    "reads:value": {
        "Range of one key": lambda e: e("Range", key=KEY),
        "Range of a page": lambda e: e("Range", **ALL, limit=5),
    },
    "reads:versions": {
        "Watch that catches up": lambda e: e(
            "Watch", messages=2, create_request={"key": b"last", "start_revision": e.earlier}
        ),
    },
    "reads:value writes:value": {
        # With more than `FILTERED_MAX` watches, the node reads every change with its value.
        "Put": lambda e: e.large(),
        "Put that keeps the value": lambda e: e("Put", key=KEY, ignore_value=True),
    },
    "reads:keys": {
        "Range of names, reversed and earlier": lambda e: e(
            "Range", **NAMES, sort_order=2, revision=e.earlier
        ),
        "Range by age": lambda e: e("Range", **NAMES, sort_target=2, sort_order=1),
        "LeaseLeases": lambda e: e("LeaseLeases"),
    },
    "reads:members": {"LeaseTimeToLive with keys": lambda e: e("LeaseTimeToLive", ID=LEASE, keys=True)},
}
EXEMPT = {
    "MemberList Alarm Authenticate AuthStatus Check": "they use no keys",
    "Compact Defragment": "their purpose is to go through the history or the files",
}


def operations():
    return METHODS


class Caller:
    def __init__(self, node, size):
        self._node = node
        self._port = EtcdPort(node.process.etcd.service)
        self._value = b"v" * size.value
        self("LeaseGrant", ID=LEASE, TTL=9999)
        self._repeat(size.keys, "LeaseGrant", TTL=9999)
        self._put_all(numbered("m/", size.members), lease=LEASE)
        self._put_all(numbered("p/o", size.keys) + numbered("q/", size.keys) + around("p/", size.deleted))
        self("DeleteRange", key=b"p/", range_end=KEY)
        self("DeleteRange", key=b"p/~", range_end=b"p0")
        self.earlier = self("Put", key=KEY).header.revision
        self._repeat(size.versions, "Put", key=KEY)
        self("Put", key=KEY, value=self._value)
        self("Put", key=b"last")
        self._watches = LocalCall(self._port, "Watch")
        for key in map(str.encode, numbered("other/", size.subscribers)):
            for end in (b"", key + b"~"):
                self._watches.write(create_request={"key": key, "range_end": end})
        node.wait(lambda: len(self._watches.messages) == 2 * size.subscribers)
        assert not any(each.canceled for each in self._watches.messages)

    def __call__(self, name, /, messages=1, **fields):
        method = METHODS[name]
        with self._node.measuring(name):
            call = LocalCall(self._port, name, None if method.streams_requests else method.request(**fields))
            if method.streams_requests:
                call.write(**fields)
            self._node.wait(lambda: call.is_ended or len(call.messages) >= messages)
            assert call.failure is None
            call.cancel()
        return call.messages[-1]

    def large(self, lease=0):
        self("Put", key=b"p/z", value=self._value, lease=lease)
        return b"p/z"

    def lease(self):
        return self("LeaseGrant", TTL=9999).ID

    def leader(self):
        return self("Campaign", name=b"%d" % self.lease(), lease=LEASE).leader

    def _put_all(self, keys, **fields):
        for some in batched(keys, 100):
            self("Txn", success=[{"request_put": {"key": key.encode(), **fields}} for key in some])

    def _repeat(self, count, name, **fields):
        for some in batched(range(count), 50):
            for call in [LocalCall(self._port, name, METHODS[name].request(**fields)) for _ in some]:
                self._node.wait(lambda call=call: call.is_ended)
                call.result()
