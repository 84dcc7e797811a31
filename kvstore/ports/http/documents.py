"""Routes of documents by name: keys below a reserved prefix, checked before they are written."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from kvstore.config import Limits
from kvstore.documents import check_name, depth_of
from kvstore.errors import InvalidArgument, NotFound, TooLarge
from kvstore.http.messages import JSON, MSGPACK, Request, Response
from kvstore.ports.http.context import Context
from kvstore.ports.http.legacy_answers import respond_in_pieces
from kvstore.runtime.promises import gather, spawn
from kvstore.runtime.turns import Slices
from kvstore.service.documents import Document, Documents
from kvstore.service.reserved_keys import check_level
from kvstore.store import commands
from kvstore.store.results import error_of
from kvstore.wire import api
from kvstore.wire.limit_bodies import check_objects, document_body

SHOWN_DEPTH_MAX: Final = 256
"""Parsers fail on much deeper JSON, which an earlier release may have stored."""


class DocumentRoutes(NamedTuple):
    prefix: bytes
    kind: str
    """What one of them is called."""
    kinds: str
    """Names the list of them in answers, and with `_max` the setting that bounds their number."""
    parse: Callable[[Any], Any]
    """A document as it is stored, from one as people write it. Pure. Raises InvalidArgument."""
    copy_of: Callable[[Context], Documents]
    """This node's copy, by which it judges."""

    def put(self, context: Context, request: Request, name: str, query: api.Query) -> None:
        key = self._key_of(context, request, name)
        self.check_body(context, request)
        copy, short, deadline = self.copy_of(context), key[len(self.prefix) :], context.deadline(request)

        async def write() -> None:
            stored = partial(self._stored, request, context.limits)
            value = await copy.parsing(stored, len(request.body), Slices(copy.turns, deadline))
            await copy.listed(deadline, or_has=short)
            self._check_room(copy.sizes(), short, len(value), context.limits)
            with copy.writing(short, len(value)):
                op = commands.put(key, value, content_type="application/json")
                result, head = await _write(context, request, op)
                copy.put(short, Document(value, result[1]))
            await copy.in_force(short, deadline)
            _show(context, request, value, result[1], head)

        context.answer_by(request, write())

    def check_body(self, context: Context, request: Request) -> None:
        """Refuse what would take long to decode. A body may be larger than its document by its blanks."""
        most = context.limits.value_bytes_max
        if len(request.body) > 2 * most:
            raise api.too_large(f"the {self.kind}", "value_bytes_max", most, len(request.body))
        check_objects(request.headers, request.body, context.limits.body_objects_max)

    def _stored(self, request: Request, limits: Limits) -> bytes:
        """The value to store for the body of a request."""
        given = document_body(request.headers, request.body)
        if (depth := depth_of(given)) > limits.document_depth_max:
            raise InvalidArgument(
                f"the {self.kind} has {depth} levels of lists and objects, "
                f"document_depth_max is {limits.document_depth_max}"
            )
        document = self.parse(given)
        try:
            value = msgspec.json.encode(document)
        except (TypeError, ValueError, msgspec.EncodeError) as error:
            raise InvalidArgument(f"the {self.kind} has a value that JSON cannot hold: {error}") from None
        if len(value) > limits.value_bytes_max:
            raise api.too_large(f"the {self.kind}", "value_bytes_max", limits.value_bytes_max, len(value))
        return value

    def _check_room(self, sizes: dict[bytes, int], name: bytes, size: int, limits: Limits) -> None:
        """Above a limit, a document can still be replaced by one that is no larger."""
        setting = f"{self.kinds}_max"
        count_max, bytes_max = getattr(limits, setting), limits.documents_bytes_max
        if name not in sizes and len(sizes) >= count_max:
            raise TooLarge(
                f"there are {len(sizes)} {self.kinds} already, {setting} is {count_max}",
                limit=setting,
                max=count_max,
                size=len(sizes) + 1,
            )
        growth = size - sizes.get(name, 0)
        if growth > 0 and (total := sum(sizes.values()) + growth) > bytes_max:
            raise api.too_large(f"the list of all {self.kinds}", "documents_bytes_max", bytes_max, total)

    def delete(self, context: Context, request: Request, name: str, query: api.Query) -> None:
        key = self._key_of(context, request, name)

        async def write() -> None:
            result, head = await _write(context, request, commands.delete(key))
            self.copy_of(context).delete(key[len(self.prefix) :], result[1])
            content = {"deleted": result[2], "revision": result[1]}
            context.respond_content(request, 200, content, head)

        context.answer_by(request, write())

    def get(self, context: Context, request: Request, name: str, query: api.Query) -> None:
        key = self._key_of(context, request, name)

        async def read() -> None:
            assert request.shard is not None
            deadline = context.deadline(request)
            answer = await context.router.read(request.shard, ("get", key), "linearizable", deadline)
            if answer.value is None:
                raise NotFound(f"there is no {self.kind} {key[len(self.prefix) :].decode()}")
            value, revision = answer.value[:2]
            _show(context, request, value, revision, context.head(request))

        context.answer_by(request, read())

    def all(self, context: Context, request: Request, query: api.Query) -> None:
        check_level(context.view.feature_level(), self.kinds)
        copy, deadline = self.copy_of(context), context.deadline(request)
        is_packed = api.wants_msgpack(request.headers)

        async def read() -> None:
            # The list is read from the shards, but shares the memory of the copy.
            await copy.listed(deadline)
            reads = [spawn(copy.read_all(shard, lambda: deadline)) for shard in context.router.shards()]
            found = {name: each.value for held, _ in await gather(reads) for name, each in held.items()}
            head = (MSGPACK if is_packed else JSON) + context.head(request)
            await respond_in_pieces(context, request, head, self._listed(found, is_packed=is_packed))

        context.answer_by(request, read())

    def _listed(self, found: dict[bytes, bytes], *, is_packed: bool) -> Iterator[bytes]:
        """The parts of `{kinds: {name: document}}`."""
        encode = msgspec.msgpack.encode if is_packed else msgspec.json.encode
        if is_packed:
            yield b"\x81%b\xdf%b" % (encode(self.kinds), len(found).to_bytes(4, "big"))
        else:
            yield b"{%b:{" % encode(self.kinds)
        for number, (name, value) in enumerate(sorted(found.items())):
            key, document = encode(name.decode("utf-8", "replace")), _shown(value, is_packed=is_packed)
            yield key + document if is_packed else b"%b%b:%b" % (b"," if number else b"", key, document)
        if not is_packed:
            yield b"}}"

    def when_whole(self, context: Context, request: Request, go_on: Callable[[], None]) -> None:
        """Judge by all of them or not at all."""
        check_level(context.view.feature_level(), self.kinds)
        copy = self.copy_of(context)
        if copy.is_whole:
            go_on()
            return

        async def wait() -> None:
            await copy.whole(context.deadline(request))
            await copy.turns.next()
            go_on()

        context.answer_by(request, wait())

    def _key_of(self, context: Context, request: Request, encoded_name: str) -> bytes:
        check_level(context.view.feature_level(), self.kinds)
        name = api.path_key(encoded_name, context.key_bytes_max).decode("utf-8", "replace")
        key = self.prefix + check_name(name).encode()
        request.shard = context.shard_of(key)
        return key


async def _write(context: Context, request: Request, op: commands.Op) -> tuple[list[Any], bytes]:
    """The result of the op, and the header lines of the answer."""
    assert request.shard is not None
    identity = context.identity(request)
    command = commands.encode(identity, (op,))
    deadline = context.deadline(request)
    answer = await context.router.write(request.shard, command, identity is not None, deadline)
    result: list[Any] = answer.result.results[0]
    error = error_of(result)
    if error is not None:
        raise error
    head = context.head(request, answer.clock_ms)
    return result, head + b"Idempotency-Replayed: true\r\n" if answer.result.replayed else head


def _show(context: Context, request: Request, value: bytes, revision: int, head: bytes) -> None:
    is_packed = api.wants_msgpack(request.headers)
    tag = b'ETag: "%d"\r\nKV-Revision: %d\r\n' % (revision, revision)
    body = _shown(value, is_packed=is_packed)
    context.respond(request, Response(200, (MSGPACK if is_packed else JSON) + tag + head, body))


def _shown(value: bytes, *, is_packed: bool) -> bytes:
    """A stored document in the format of the answer. One that cannot be shown says so, and hides no other."""
    encode = msgspec.msgpack.encode if is_packed else msgspec.json.encode
    try:
        document = msgspec.json.decode(value)
        if value.count(b"[") + value.count(b"{") <= SHOWN_DEPTH_MAX or depth_of(document) <= SHOWN_DEPTH_MAX:
            return encode(document) if is_packed else value
        reason = "it is nested too deeply"
    except RecursionError:
        reason = "it is nested too deeply"
    except (msgspec.DecodeError, ValueError, OverflowError) as error:
        reason = str(error)
    return encode({"error": f"this document cannot be shown: {reason}"})
