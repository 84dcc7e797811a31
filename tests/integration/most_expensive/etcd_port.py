"""The most expensive requests of the etcd port."""

import json
from base64 import b64encode
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import grpc

from kvstore.base.config.settings import MIB
from kvstore.ports.etcd.api.messages import CompareResult, CompareTarget, SortTarget
from kvstore.ports.etcd.api.methods import METHODS
from kvstore.store.etcd import evaluation, tree
from tests.integration.most_expensive.nodes import DEFAULTS, VALUE, WAIT_S, Cases, pieces

LIMITS = DEFAULTS.etcd
LARGEST = b"v" * (LIMITS.request_bytes_max - 1024)
ALL = {"key": b"v/", "range_end": b"v0"}
IN_AN_ANSWER = LIMITS.answer_bytes_max // MIB - 2
"""A Range reads one key more than its limit."""
IN_A_WRITE = evaluation.VISITED_BYTES_MAX // MIB - 1
READ, VISITED = f"{evaluation.READ_BYTES_MAX} bytes", f"{evaluation.VISITED_BYTES_MAX} bytes"
LEASE = 1
"""Of all large values."""

CASES = Cases()
EXEMPT = {}


class Etcd:
    def __init__(self, nodes):
        self.nodes = nodes
        self._address = nodes.cluster.etcd[nodes.asked]
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        self._channel = grpc.insecure_channel(self._address, options)

    def close(self):
        self._channel.close()

    def stub(self, name):
        method = METHODS[name]
        self.nodes.sent.add(name)
        kind = "_".join(
            "stream" if each else "unary" for each in (method.streams_requests, method.streams_responses)
        )
        serializers = method.request.SerializeToString, method.response.FromString
        return getattr(self._channel, kind)(method.grpc_path, *serializers)

    def __call__(self, name, /, refused=None, **fields):
        """Returns the response, or checks that the refusal contains `refused`."""
        try:
            response = self.stub(name)(METHODS[name].request(**fields), timeout=WAIT_S, wait_for_ready=True)
        except grpc.RpcError as error:
            if not refused or refused not in error.details():
                raise
            self.nodes.refusals.add(refused)
            return None
        assert not refused, f"{name} was not refused"
        return response

    @contextmanager
    def stream(self, name, *requests):
        method = METHODS[name]
        messages = [method.request(**fields) for fields in requests]
        responses = self.stub(name)(
            iter(messages) if method.streams_requests else messages[0], timeout=WAIT_S
        )
        try:
            yield responses
        finally:
            responses.cancel()

    @contextmanager
    def post(self, name, fields):
        """The same call as JSON. Yields the response unread."""
        body = json.dumps(fields, default=lambda value: b64encode(value).decode())
        with closing(HTTPConnection(self._address, timeout=WAIT_S)) as link:
            link.request("POST", METHODS[name].json_paths[0], body)
            with link.getresponse() as response:
                yield response

    def keys(self):
        def fill(count):
            self("DeleteRange", **ALL)  # An earlier case may have replaced more keys, without the lease.
            if self("LeaseTimeToLive", ID=LEASE).TTL < 0:
                self("LeaseGrant", ID=LEASE, TTL=86_400)
            keys = [b"v/%04d" % number for number in range(count)]
            for key in keys:
                self("Put", key=key, value=VALUE, lease=LEASE)
            return keys

        return self.nodes.stock("keys", fill)

    def use_up_keys(self):
        keys = self.keys()
        del self.nodes.stocks["keys"]
        return keys

    def wait_until_gone(self):
        def is_gone():
            return not self("Range", **ALL, count_only=True).count

        self.nodes.cluster.wait_until(is_gone, WAIT_S, "keys are left", pause_s=0.5)


def nested(kind, requests):
    """A transaction of more operations than one branch may have."""
    operations = [{f"request_{kind}": each} for each in requests]
    width = LIMITS.txn_ops_max // 2
    return [{"request_txn": {"success": some}} for some in pieces(operations, width)]


@CASES.add("Range", "RangeStream")
def ranges(etcd):
    keys = etcd.keys()
    refused = "answer_bytes_max" if len(keys) > IN_AN_ANSWER else None
    etcd("Range", **ALL, sort_target=SortTarget.MOD, refused=refused)
    assert len(etcd("Range", **ALL, limit=2 * IN_AN_ANSWER).kvs) == min(len(keys), 2 * IN_AN_ANSWER)
    with etcd.stream("RangeStream", ALL) as responses:
        assert sum(len(each.range_response.kvs) for each in responses) == len(keys)
    revision = etcd("Put", key=b"later").header.revision - 1
    most = ALL | {"limit": IN_AN_ANSWER}
    for options in ({"revision": revision}, {"sort_target": SortTarget.VALUE}):
        assert len(etcd("Range", **most, **options).kvs) == min(len(keys), IN_AN_ANSWER)
    assert len(etcd("Range", **ALL, keys_only=True, sort_target=SortTarget.MOD).kvs) == len(keys)
    with etcd.post("Range", most) as response:
        assert len(response.read()) > min(len(keys), IN_AN_ANSWER) * MIB


@CASES.add("Put")
def put(etcd):
    for _ in range(2):
        etcd("Put", key=b"one", value=LARGEST, prev_kv=True)
    assert etcd("Put", key=b"one", ignore_value=True, prev_kv=True).prev_kv.value == LARGEST


@CASES.add("Txn")
def transactions_that_return_or_copy(etcd):
    keys = etcd.keys()
    most = (keys * tree.PARTS_MAX)[: LIMITS.txn_ops_max**2 // 4]
    etcd("Txn", success=nested("range", [{"key": key} for key in most]), refused="answer_bytes_max")
    etcd("Txn", success=[{"request_range": ALL}] * LIMITS.txn_ops_max, refused="answer_bytes_max")
    write = {"request_put": {"key": b"x"}}
    etcd("Txn", success=[write, {"request_range": ALL}], refused=READ)
    for option in ("prev_kv", "ignore_value"):
        puts = [{"key": key, option: True} for key in keys[:IN_A_WRITE]]
        etcd("Txn", success=nested("put", puts), refused=READ)
    etcd("DeleteRange", **ALL, prev_kv=True, refused=READ)
    compares = [
        ALL | {"target": CompareTarget.VALUE, "result": CompareResult.NOT_EQUAL, "value": b"x"}
    ] * LIMITS.txn_ops_max
    etcd("Txn", compare=compares, refused=READ)
    etcd("Txn", compare=compares, success=[write], refused=VISITED)


@CASES.add("LeaseGrant", "LeaseTimeToLive", "LeaseKeepAlive", "LeaseLeases")
def leases(etcd):
    keys = etcd.keys()
    etcd("LeaseGrant", TTL=86_400)
    assert len(etcd("LeaseTimeToLive", ID=LEASE, keys=True).keys) == len(keys)
    with etcd.stream("LeaseKeepAlive", *[{"ID": LEASE}] * 100) as responses:
        assert sum(each.TTL > 0 for each in responses) == 100
    etcd("LeaseLeases")


REPORTS = ("MemberList", "Status", "Alarm", "Defragment", "AuthStatus", "Check")


@CASES.add(*REPORTS, "Authenticate")
def reports(etcd):
    etcd.keys()
    for name in REPORTS:
        etcd(name)
    etcd("Authenticate", name="u", password=LARGEST.decode(), refused="authentication is not enabled")


@CASES.add("DeleteRange", "Watch")
def deletion_and_its_watches(etcd):
    keys = etcd.use_up_keys()
    first = etcd("Range", key=keys[0], keys_only=True).kvs[0].mod_revision
    for some in pieces(keys, IN_A_WRITE):
        etcd("DeleteRange", key=some[0], range_end=some[-1] + b"\0")
    etcd.nodes.check()
    etcd.nodes.restart()
    last = etcd("Put", key=b"v/end").header.revision
    # All deletions have one revision, so they come in one message unless the client takes fragments.
    for options in ({"start_revision": first, "fragment": True}, {"start_revision": last - 1}):
        with etcd.stream("Watch", {"create_request": ALL | options | {"prev_kv": True}}) as responses:
            for response in responses:
                assert not response.canceled, response.cancel_reason
                if response.events and response.events[-1].kv.mod_revision == last:
                    break
    etcd("DeleteRange", key=b"v/end")


@CASES.add("Txn")
def transaction_that_replaces(etcd):
    for some in pieces(etcd.use_up_keys(), IN_A_WRITE):
        etcd("Txn", success=nested("put", [{"key": key} for key in some]))


@CASES.add("Lock", "Unlock", "Campaign", "Proclaim", "Leader", "Observe", "Resign", "LeaseRevoke")
def queues_behind_a_lease_that_is_revoked(etcd):
    """The large values count as the earlier candidates of the election `v`."""
    etcd.use_up_keys()
    assert etcd("Leader", name=b"v").kv.value == VALUE
    with etcd.stream("Observe", {"name": b"v"}) as responses:
        assert next(responses).kv.value == VALUE
    lease = etcd("LeaseGrant", TTL=86_400).ID
    campaign = METHODS["Campaign"].request(name=b"v", lease=lease, value=LARGEST)
    elected = etcd.stub("Campaign").future(campaign, timeout=WAIT_S)
    etcd("LeaseRevoke", ID=LEASE)
    leader = elected.result().leader
    etcd("Proclaim", leader=leader, value=LARGEST)
    locked = etcd.stub("Lock").future(METHODS["Lock"].request(name=b"v"), timeout=WAIT_S)
    etcd("Resign", leader=leader)
    etcd("Unlock", key=locked.result().key)


@CASES.add("LeaseGrant")
def lease_that_expires(etcd):
    """If the lease ends before it has all its keys, a longer one is tried."""
    etcd.nodes.stocks.pop("keys", None)
    etcd("DeleteRange", **ALL)
    keys = [b"v/%04d" % number for number in range(etcd.nodes.size.other_values)]
    for ttl in (2, 20, 200):
        lease = etcd("LeaseGrant", TTL=ttl).ID
        try:
            for key in keys:
                with etcd.stream("LeaseKeepAlive", {"ID": lease}) as responses:
                    next(responses)
                etcd("Put", key=key, value=VALUE, lease=lease)
        except grpc.RpcError as error:
            if "lease not found" not in error.details():
                raise
        else:
            break
    etcd.wait_until_gone()


@CASES.add("Compact")
def compaction(etcd):
    etcd("Compact", revision=etcd("Put", key=b"later").header.revision, physical=True)
