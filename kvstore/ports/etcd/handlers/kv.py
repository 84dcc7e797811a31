"""The methods of etcd's KV service: turns their messages into trees of requests, and the responses back."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from kvstore.base.runtime.promises import then
from kvstore.errors import KeyNotFound, TooLarge
from kvstore.ports.etcd.api.large_messages import LARGE_BYTES
from kvstore.ports.etcd.api.messages import Message, pb
from kvstore.ports.etcd.api.methods import Handlers
from kvstore.ports.etcd.api.status import UNIMPLEMENTED, Status
from kvstore.ports.etcd.call import EtcdCall, PieceChannel
from kvstore.ports.etcd.service import checks
from kvstore.ports.etcd.service.keys import STEP_OPS, Got
from kvstore.ports.etcd.service.range_cursor import RangeCursor
from kvstore.ports.etcd.service.ranges import Found
from kvstore.ports.etcd.service.reading import Reading
from kvstore.reserved import prefix_end
from kvstore.store.etcd import selection, tree
from kvstore.store.etcd.ops import TreeResult
from kvstore.store.etcd.tree import DeleteResponse, PutResponse, TxnResponse
from kvstore.store.ops import Packed

handlers = Handlers()

COSTLY_WRITES: Final = 8
"""Building a Txn with this many writes costs much more than refusing it, so load shedding comes first."""
ROWS_PER_STEP: Final = 1000
BYTES_PER_STEP: Final = 1 << 21
CHUNK_BYTES: Final = 1 << 20
"""One message of a RangeStream holds at most this many bytes of rows, unless a single row is larger."""
MESSAGE_BYTES_MAX: Final = 2047 << 20
"""The largest answer. It is a little below protobuf's limit of 2 GiB, which includes the header."""
_ROW_BYTES: Final = 24
"""The approximate bytes that a row's revisions, version and lease add to a message."""
_OPERANDS: Final = dict(enumerate(("version", "create_revision", "mod_revision", "value", "lease")))
"""The field of a compare's operand, by its target."""
_RESPONSE_FIELDS: Final[dict[type, str]] = {
    Found: "response_range",
    PutResponse: "response_put",
    DeleteResponse: "response_delete_range",
    TxnResponse: "response_txn",
}


@handlers.add("Range")
def range_(call: EtcdCall, request: Message) -> Awaitable[Message] | None:
    root, is_serializable = _range(request), request.serializable
    call.key = root.key
    done = partial(call.resume, partial(answer_get, call, root, is_serializable))
    if call.service.keys.try_get_then(call, root, is_serializable, done):
        return None
    return _run_range(call, root, is_serializable)


def answer_get(call: EtcdCall, root: tree.Range, is_serializable: bool, found: Got) -> None:
    if is_serializable:
        call.check_leader()
    if not isinstance(found, Found):
        then(_run_range(call, root, is_serializable, found), call.reply)
        return
    response = call.response(found.revision)
    response.count, response.more, add = found.count, found.has_more, response.kvs.add
    for row in found.rows:
        kv = add()
        kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, lease = row
        if lease:
            kv.lease = lease
    call.reply(response)


async def _run_range(
    call: EtcdCall, root: tree.Range, is_serializable: bool, result: TreeResult | None = None
) -> Message:
    try:
        with _reading(call) as reading:
            return await _run(call, root, reading, is_serializable=is_serializable, result=result)
    except TooLarge:
        channel = call.pieces
        if channel is None or not selection.is_in_key_order(root):
            raise
    await _send_in_pieces(call, channel, await _cursor(call, root, is_serializable))
    return None


@handlers.add("RangeStream")
async def range_stream(call: EtcdCall, request: Message) -> None:
    """Sends a range as a stream of messages. As in etcd, only the last has the header, `more` and `count`."""
    root = _range(request)
    checks.check(root, 1)
    if not selection.is_in_key_order(root):
        raise Status(UNIMPLEMENTED, "RangeStream does not support custom sort orders")
    if selection.has_filters(root):
        raise Status(UNIMPLEMENTED, "RangeStream does not support revision filters")
    cursor = await _cursor(call, root, request.serializable)

    def send(chunk: Message, is_last: bool) -> None:
        if is_last:
            chunk.MergeFrom(_summary(call, cursor))
        call.send(pb.RangeStreamResponse(range_response=chunk))

    await _each_chunk(call, cursor, send)


@handlers.add("Put")
async def put(call: EtcdCall, request: Message) -> Message:
    root = _put(request)
    call.key = root.key
    ran = await call.service.keys.run(call, root)
    return _fill_put(call, call.response(ran.revision), ran.response)


@handlers.add("DeleteRange")
async def delete_range(call: EtcdCall, request: Message) -> Message:
    with _reading(call) as reading:
        return await _run(call, _delete(request), reading)


@handlers.add("Txn")
async def txn(call: EtcdCall, request: Message) -> Message:
    op_count = max(len(request.compare), len(request.success), len(request.failure))
    if op_count > call.service.backend.config.etcd.txn_ops_max:
        raise checks.too_many_ops()
    ops = (*request.success, *request.failure)
    if len(ops) >= COSTLY_WRITES and sum(not op.HasField("request_range") for op in ops) >= COSTLY_WRITES:
        await call.port.take_turn(call)
    with _reading(call) as reading:
        root = _txn(request, [0])
        is_serializable = bool(ops) and all(op.request_range.serializable for op in ops)
        return await _run(call, root, reading, is_serializable=is_serializable)


@handlers.add("Compact")
async def compact(call: EtcdCall, request: Message) -> Message:
    """Compacts the history. The flag `physical` is ignored: it asks that old versions be unreadable once the
    call is answered, which is always so here."""
    with call.begin_act().note(revision=request.revision):
        revision = await call.service.keys.compact(call, request.revision)
    return pb.CompactionResponse(header=call.header(revision))


def _reading(call: EtcdCall) -> Reading:
    return Reading(call.service.keys.large_reads, call, call)


async def _run(
    call: EtcdCall,
    root: tree.Tree,
    reading: Reading,
    *,
    is_serializable: bool = False,
    result: TreeResult | None = None,
) -> Message:
    call.key = b"" if isinstance(root, tree.Txn) else root.key
    try:
        ran = await call.service.keys.run(
            call, root, is_serializable=is_serializable, reading=reading, result=result
        )
    except Exception as error:
        for each in tree.walk(root):
            _audit(call, each, error)
        raise
    if is_serializable:
        call.check_leader()
    _audit(call, root, ran.response)
    answer = await _fill(call, call.response(ran.revision), ran.response, reading)
    if call.answer_bytes > LARGE_BYTES and reading.may_wait:
        await call.port.held.admit(call.answer_bytes, reading.sleep)
    return answer


def _audit(call: EtcdCall, request: tree.Tree, response: object) -> None:
    """Writes an audit line for each delete of a range that has run. `response` may be an error."""
    if type(request) is tree.Txn and isinstance(response, TxnResponse):
        branch = request.success if response.succeeded else request.failure
        for each, answer in zip(branch, response.responses, strict=True):
            _audit(call, each, answer)
    elif type(request) is tree.Delete and request.range_end not in (b"", request.key + b"\0"):
        act = call.begin_act()
        if request.range_end == prefix_end(request.key):
            act.note(prefix=request.key)
        else:
            act.note(start=request.key, end=request.range_end)
        if isinstance(response, DeleteResponse):
            act.totals["deleted"] = response.deleted
        act.end_with(response)


# ---- ranges of any size --------------------------------------------------------------------------


async def _cursor(call: EtcdCall, root: tree.Range, is_serializable: bool) -> RangeCursor:
    cursor = await call.service.keys.cursor(call, root, is_serializable=is_serializable)
    if is_serializable:
        call.check_leader()
    return cursor


async def _send_in_pieces(call: EtcdCall, channel: PieceChannel, cursor: RangeCursor) -> None:
    """Sends one RangeResponse without holding all of it in memory. gRPC sends a message's length first, so
    the range is read twice at the same revision: to measure it, and to send it. Each piece is a RangeResponse
    itself, and protobuf decodes concatenated messages as one."""
    byte_count = 0

    def measure(chunk: Message, _: bool) -> None:
        nonlocal byte_count
        byte_count += chunk.ByteSize()
        if byte_count > MESSAGE_BYTES_MAX:
            raise TooLarge("the answer does not fit into one message of 2 GiB: use RangeStream, or a limit")

    await _each_chunk(call, cursor, measure)
    summary = _summary(call, cursor).SerializeToString()
    channel.begin_message(len(summary) + byte_count)
    channel.send_piece(summary)
    await _each_chunk(call, cursor.again(), lambda chunk, _: channel.send_piece(chunk.SerializeToString()))


async def _each_chunk(call: EtcdCall, cursor: RangeCursor, take: Callable[[Message, bool], None]) -> None:
    """Calls `take(chunk, is_last)` with RangeResponses that have only their rows set, no faster than the
    client reads. Only the last may be empty."""
    while not cursor.is_done:
        await call.drained()
        with _reading(call) as reading:
            _hand_over(await cursor.next(reading), take, cursor.is_done)


def _hand_over(rows: list[Packed], take: Callable[[Message, bool], None], is_last: bool) -> None:
    chunk, byte_count = pb.RangeResponse(), 0
    for key, value, create, mod, version, lease in rows:
        row_bytes = len(key) + len(value) + _ROW_BYTES
        if byte_count and byte_count + row_bytes > CHUNK_BYTES:
            take(chunk, False)
            chunk, byte_count = pb.RangeResponse(), 0
        chunk.kvs.add(
            key=key, value=value, create_revision=create, mod_revision=mod, version=version, lease=lease
        )
        byte_count += row_bytes
    if rows or is_last:
        take(chunk, is_last)


def _summary(call: EtcdCall, cursor: RangeCursor) -> Message:
    return pb.RangeResponse(header=call.header(cursor.newest), more=cursor.has_more, count=cursor.count)


# ---- requests ------------------------------------------------------------------------------------


def _range(request: Message) -> tree.Range:
    return tree.Range(
        request.key,
        request.range_end,
        request.limit,
        request.revision,
        request.sort_order,
        request.sort_target,
        request.keys_only,
        request.count_only,
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def _put(request: Message) -> tree.Put:
    return tree.Put(
        request.key, request.value, request.lease, request.prev_kv, request.ignore_value, request.ignore_lease
    )


def _delete(request: Message) -> tree.Delete:
    return tree.Delete(request.key, request.range_end, request.prev_kv)


def _txn(request: Message, part_count: list[int]) -> tree.Txn:
    """`part_count` adds up the size of the tree, so that a huge one is refused before it is converted."""
    part_count[0] += len(request.compare) + len(request.success) + len(request.failure)
    if part_count[0] >= tree.PARTS_MAX:
        raise checks.too_many_parts()
    return tree.Txn(
        [_compare(each) for each in request.compare],
        [_op(each, part_count) for each in request.success],
        [_op(each, part_count) for each in request.failure],
    )


def _compare(compare: Message) -> tree.Compare:
    """Converts a compare. An operand that does not match the target counts as zero."""
    operand = getattr(compare, _OPERANDS.get(compare.target, "version"))
    return tree.Compare(compare.key, compare.range_end, compare.target, compare.result, operand)


def _op(op: Message, part_count: list[int]) -> tree.Tree:
    match op.WhichOneof("request"):
        case "request_range":
            return _range(op.request_range)
        case "request_put":
            return _put(op.request_put)
        case "request_delete_range":
            return _delete(op.request_delete_range)
        case "request_txn":
            return _txn(op.request_txn, part_count)
    raise KeyNotFound("an operation of the txn is empty")


# ---- responses -----------------------------------------------------------------------------------


async def _fill(call: EtcdCall, message: Message, response: Any, reading: Reading) -> Message:
    """Copies a response of the service into its message, except for the header."""
    if isinstance(response, PutResponse):
        _fill_put(call, message, response)
    elif isinstance(response, Found):
        message.count, message.more = response.count, response.has_more
        await _add_rows(call, message.kvs, response.rows, reading)
    elif isinstance(response, DeleteResponse):
        message.deleted = response.deleted
        await _add_rows(call, message.prev_kvs, list(response.prevs), reading)
    else:
        message.succeeded = response.succeeded
        call.answer_bytes += len(response.responses) * _ROW_BYTES
        if len(response.responses) >= STEP_OPS:
            await reading.pause()
        for each in response.responses:
            inner = getattr(message.responses.add(), _RESPONSE_FIELDS[type(each)])
            # As in etcd, an inner header has only the revision, and that of a Txn is empty.
            inner.header.revision = 0 if isinstance(each, TxnResponse) else each.revision
            await _fill(call, inner, each, reading)
    return message


def _fill_put(call: EtcdCall, message: Message, response: PutResponse) -> Message:
    if response.prev is not None:
        message.prev_kv.CopyFrom(key_value(*response.prev))
        call.answer_bytes += len(message.prev_kv.value)
    return message


async def _add_rows(call: EtcdCall, field: Any, rows: list[Packed], reading: Reading) -> None:
    """Moves `rows` into the message, emptying the list so that the answer is not in memory twice."""
    add = field.add
    rows.reverse()
    while rows:
        count = byte_count = 0
        while rows and count < ROWS_PER_STEP and byte_count < BYTES_PER_STEP:
            # Protobuf sets attributes a third faster than it takes keyword arguments.
            kv = add()
            key, value, kv.create_revision, kv.mod_revision, kv.version, lease = rows.pop()
            kv.key, kv.value = key, value
            if lease:
                kv.lease = lease
            count, byte_count = count + 1, byte_count + len(key) + len(value)
        call.answer_bytes += byte_count + count * _ROW_BYTES
        if call.answer_bytes > BYTES_PER_STEP or rows:
            await reading.pause()


def key_value(key: bytes, value: bytes, create: int, mod: int, version: int, lease: int) -> Message:
    """Builds a `KeyValue` message from the fields of a packed `KeyValue`."""
    return pb.KeyValue(
        key=key, value=value, create_revision=create, mod_revision=mod, version=version, lease=lease
    )
