"""The rows of the etcd port."""

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from tests.sim.costs.etcd_port import operations  # noqa: F401 - for the test
from tests.sim.states.calls import PortCaller, outcome_in
from tests.sim.states.table import ADDS, BUSY, CLAIMS, DOWN, FREES, FULL, LOCAL, OK, QUOTA, READS, SHUT, WAITS
from tests.support.etcd_calls import LocalCall

OUTCOMES = {
    "14 ": DOWN,
    "8 etcdserver: mvcc: database space exceeded": FULL,
    "8 etcdserver: quota": QUOTA,
    "8 etcdserver: too many requests": BUSY,
    "9 ": SHUT,
}
ROWS = {
    LOCAL: {
        "Range, serializable": lambda e: e("Range", key=e.key(), serializable=True),
        **{
            name: lambda e, name=name: e(name)
            for name in ("Status", "MemberList", "Alarm", "AuthStatus", "Check")
        },
    },
    READS: {
        "Range": lambda e: e("Range", key=e.key()),
        "RangeStream": lambda e: e("RangeStream", key=e.key()),
        "Txn that reads": lambda e: e("Txn", success=[{"request_range": {"key": e.key()}}]),
        "LeaseTimeToLive": lambda e: e("LeaseTimeToLive", ID=e.lease()),
        "LeaseLeases": lambda e: e("LeaseLeases"),
        "Leader": lambda e: e("Leader", name=e.leader().name),
        "Observe": lambda e: e("Observe", name=e.leader().name),
    },
    READS.but("no majority", WAITS): {"Watch": lambda e: e("Watch", create_request={"key": e.key()})},
    FREES: {
        "DeleteRange": lambda e: e("DeleteRange", key=e.key()),
        "Txn that deletes": lambda e: e("Txn", success=[{"request_delete_range": {"key": e.key()}}]),
        "LeaseRevoke": lambda e: e("LeaseRevoke", ID=e.lease()),
        "Unlock": lambda e: e("Unlock", key=e.do("Lock", name=e.new, lease=e.lease()).key),
        "Resign": lambda e: e("Resign", leader=e.leader()),
        "Compact": lambda e: e("Compact", revision=e.do("Put", key=e.new).header.revision),
    },
    FREES.but("switched away", DOWN): {
        "LeaseKeepAlive": lambda e: e("LeaseKeepAlive", ID=e.lease()),
    },
    ADDS: {
        "Put": lambda e: e("Put", key=e.new),
        "Txn": lambda e: e("Txn", success=[{"request_put": {"key": e.new}}]),
        "Proclaim": lambda e: e("Proclaim", leader=e.leader(), value=b"v"),
    },
    ADDS.but("switched away", DOWN): {
        "Lock": lambda e: e("Lock", name=e.new, lease=e.lease()),
        "Campaign": lambda e: e("Campaign", name=e.new, lease=e.lease()),
    },
    CLAIMS: {"LeaseGrant": lambda e: e("LeaseGrant", TTL=9999)},
}
EXEMPT = {
    "Authenticate": "it checks a token against the node's own copy, as every request does",
    "Defragment": "operators end a state with it",
}


class Caller(PortCaller):
    def __call__(self, name, /, **fields):
        def send():
            method, process = METHODS[name], self._process
            port = process.etcd_port = process.etcd_port or EtcdPort(process.etcd.service)
            for field, value in self.options.items():
                fields.get("create_request", fields).setdefault(field, value)
            request = None if method.streams_requests else method.request(**fields)
            call = LocalCall(port, name, request)
            if method.streams_requests:
                call.write(**fields)
            return lambda: _answer(call)

        return send

    @property
    def new(self):
        return self.name.encode()

    def key(self):
        self.do("Put", key=self.new)
        return self.new

    def lease(self):
        return self.do("LeaseGrant", TTL=9999).ID

    def leader(self):
        return self.do("Campaign", name=self.new, lease=self.lease()).leader


def _answer(call):
    if call.failure:
        return outcome_in(f"{call.failure.code} {call.failure.text}", OUTCOMES), None
    return (OK, call.messages[0]) if call.messages else None
