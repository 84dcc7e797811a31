"""The messages of etcd's API: a table of their fields, and the protobuf classes that are made from it.

`pb.PutRequest(key=b"a")` builds a message. Enum fields are plain integers, and may hold any value.
"""

from enum import IntEnum
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

type Message = Any
"""An instance of a class in `pb`."""

SortOrder = IntEnum("SortOrder", "NONE ASCEND DESCEND", start=0)
SortTarget = IntEnum("SortTarget", "KEY VERSION CREATE MOD VALUE", start=0)
CompareResult = IntEnum("CompareResult", "EQUAL GREATER LESS NOT_EQUAL", start=0)
CompareTarget = IntEnum("CompareTarget", "VERSION CREATE MOD VALUE LEASE", start=0)
EventType = IntEnum("EventType", "PUT DELETE", start=0)
FilterType = IntEnum("FilterType", "NOPUT NODELETE", start=0)
AlarmAction = IntEnum("AlarmAction", "GET ACTIVATE DEACTIVATE", start=0)
AlarmType = IntEnum("AlarmType", "NONE NOSPACE CORRUPT", start=0)
ServingStatus = IntEnum("ServingStatus", "UNKNOWN SERVING NOT_SERVING", start=0)


class Field(NamedTuple):
    number: int
    kind: Any
    """The name of a scalar type or of a message, or an enum."""
    is_repeated: bool = False
    oneof: str = ""


def _fields(**kinds: Any) -> dict[str, Field]:
    """Number the fields from 1 on, unless one is given as a `Field`. A kind in a list is repeated."""
    return {name: _field(number, kind) for number, (name, kind) in enumerate(kinds.items(), 1)}


def _field(number: int, kind: Any) -> Field:
    if isinstance(kind, Field):
        return kind
    return Field(number, kind[0], is_repeated=True) if isinstance(kind, list) else Field(number, kind)


def _response(**kinds: Any) -> dict[str, Field]:
    return _fields(header="ResponseHeader", **kinds)


def _oneof(name: str, first: int, **kinds: str) -> dict[str, Field]:
    return {each: Field(number, kinds[each], oneof=name) for number, each in enumerate(kinds, first)}


INT, UINT, BOOL, BYTES, STRING = "int64", "uint64", "bool", "bytes", "string"

TABLE: Final[dict[str, dict[str, Field]]] = {
    "ResponseHeader": _fields(cluster_id=UINT, member_id=UINT, revision=INT, raft_term=UINT),
    "KeyValue": _fields(
        key=BYTES, create_revision=INT, mod_revision=INT, version=INT, value=BYTES, lease=INT
    ),
    # ---- keys
    "RangeRequest": _fields(
        key=BYTES,
        range_end=BYTES,
        limit=INT,
        revision=INT,
        sort_order=SortOrder,
        sort_target=SortTarget,
        serializable=BOOL,
        keys_only=BOOL,
        count_only=BOOL,
        min_mod_revision=INT,
        max_mod_revision=INT,
        min_create_revision=INT,
        max_create_revision=INT,
    ),
    "RangeResponse": _response(kvs=["KeyValue"], more=BOOL, count=INT),
    "RangeStreamResponse": _fields(range_response="RangeResponse"),
    "PutRequest": _fields(
        key=BYTES, value=BYTES, lease=INT, prev_kv=BOOL, ignore_value=BOOL, ignore_lease=BOOL
    ),
    "PutResponse": _response(prev_kv="KeyValue"),
    "DeleteRangeRequest": _fields(key=BYTES, range_end=BYTES, prev_kv=BOOL),
    "DeleteRangeResponse": _response(deleted=INT, prev_kvs=["KeyValue"]),
    "CompactionRequest": _fields(revision=INT, physical=BOOL),
    "CompactionResponse": _response(),
    # ---- transactions
    "Compare": _fields(
        result=CompareResult,
        target=CompareTarget,
        key=BYTES,
        **_oneof(
            "target_union", 4, version=INT, create_revision=INT, mod_revision=INT, value=BYTES, lease=INT
        ),
        range_end=Field(64, BYTES),
    ),
    "RequestOp": _oneof(
        "request",
        1,
        request_range="RangeRequest",
        request_put="PutRequest",
        request_delete_range="DeleteRangeRequest",
        request_txn="TxnRequest",
    ),
    "ResponseOp": _oneof(
        "response",
        1,
        response_range="RangeResponse",
        response_put="PutResponse",
        response_delete_range="DeleteRangeResponse",
        response_txn="TxnResponse",
    ),
    "TxnRequest": _fields(compare=["Compare"], success=["RequestOp"], failure=["RequestOp"]),
    "TxnResponse": _response(succeeded=BOOL, responses=["ResponseOp"]),
    # ---- watches
    "WatchRequest": _oneof(
        "request_union",
        1,
        create_request="WatchCreateRequest",
        cancel_request="WatchCancelRequest",
        progress_request="WatchProgressRequest",
    ),
    "WatchCreateRequest": _fields(
        key=BYTES,
        range_end=BYTES,
        start_revision=INT,
        progress_notify=BOOL,
        filters=[FilterType],
        prev_kv=BOOL,
        watch_id=INT,
        fragment=BOOL,
    ),
    "WatchCancelRequest": _fields(watch_id=INT),
    "WatchProgressRequest": {},
    "WatchResponse": _response(
        watch_id=INT,
        created=BOOL,
        canceled=BOOL,
        compact_revision=INT,
        cancel_reason=STRING,
        fragment=BOOL,
        events=Field(11, "Event", is_repeated=True),
    ),
    "Event": _fields(type=EventType, kv="KeyValue", prev_kv="KeyValue"),
    # ---- leases
    "LeaseGrantRequest": _fields(TTL=INT, ID=INT),
    "LeaseGrantResponse": _response(ID=INT, TTL=INT, error=STRING),
    "LeaseRevokeRequest": _fields(ID=INT),
    "LeaseRevokeResponse": _response(),
    "LeaseKeepAliveRequest": _fields(ID=INT),
    "LeaseKeepAliveResponse": _response(ID=INT, TTL=INT),
    "LeaseTimeToLiveRequest": _fields(ID=INT, keys=BOOL),
    "LeaseTimeToLiveResponse": _response(ID=INT, TTL=INT, grantedTTL=INT, keys=[BYTES]),
    "LeaseLeasesRequest": {},
    "LeaseLeasesResponse": _response(leases=["LeaseStatus"]),
    "LeaseStatus": _fields(ID=INT),
    # ---- locks and elections
    "LockRequest": _fields(name=BYTES, lease=INT),
    "LockResponse": _response(key=BYTES),
    "UnlockRequest": _fields(key=BYTES),
    "UnlockResponse": _response(),
    "LeaderKey": _fields(name=BYTES, key=BYTES, rev=INT, lease=INT),
    "CampaignRequest": _fields(name=BYTES, lease=INT, value=BYTES),
    "CampaignResponse": _response(leader="LeaderKey"),
    "ProclaimRequest": _fields(leader="LeaderKey", value=BYTES),
    "ProclaimResponse": _response(),
    "LeaderRequest": _fields(name=BYTES),
    "LeaderResponse": _response(kv="KeyValue"),
    "ResignRequest": _fields(leader="LeaderKey"),
    "ResignResponse": _response(),
    # ---- the cluster
    "Member": _fields(ID=UINT, name=STRING, peerURLs=[STRING], clientURLs=[STRING], isLearner=BOOL),
    "MemberListRequest": _fields(linearizable=BOOL),
    "MemberListResponse": _response(members=["Member"]),
    "StatusRequest": {},
    "StatusResponse": _response(
        version=STRING,
        dbSize=INT,
        leader=UINT,
        raftIndex=UINT,
        raftTerm=UINT,
        raftAppliedIndex=UINT,
        errors=[STRING],
        dbSizeInUse=INT,
        isLearner=BOOL,
    ),
    "AlarmRequest": _fields(action=AlarmAction, memberID=UINT, alarm=AlarmType),
    "AlarmMember": _fields(memberID=UINT, alarm=AlarmType),
    "AlarmResponse": _response(alarms=["AlarmMember"]),
    "DefragmentRequest": {},
    "DefragmentResponse": _response(),
    "HealthCheckRequest": _fields(service=STRING),
    "HealthCheckResponse": _fields(status=ServingStatus),
    # ---- users
    "AuthenticateRequest": _fields(name=STRING, password=STRING),
    "AuthenticateResponse": _response(token=STRING),
    "AuthStatusRequest": {},
    "AuthStatusResponse": _response(enabled=BOOL, authRevision=UINT),
}


def _make_classes() -> dict[str, Any]:
    """Build the classes in a private pool, so that they cannot clash with an etcd client's generated code."""
    file = descriptor_pb2.FileDescriptorProto(name="etcd", package="etcd", syntax="proto3")
    for name, fields in TABLE.items():
        described = file.message_type.add(name=name)
        for field_name, field in fields.items():
            _describe(described, field_name, field)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"etcd.{name}")) for name in TABLE
    }


def _describe(message: Any, name: str, field: Field) -> None:
    described = message.field.add(name=name, number=field.number)
    described.label = described.LABEL_REPEATED if field.is_repeated else described.LABEL_OPTIONAL
    if field.kind in TABLE:
        described.type, described.type_name = described.TYPE_MESSAGE, f".etcd.{field.kind}"
    else:
        scalar = field.kind if isinstance(field.kind, str) else "int32"
        described.type = getattr(described, f"TYPE_{scalar.upper()}")
    if field.oneof:
        if not message.oneof_decl:
            message.oneof_decl.add(name=field.oneof)
        described.oneof_index = 0


pb: Final = SimpleNamespace(**_make_classes())
