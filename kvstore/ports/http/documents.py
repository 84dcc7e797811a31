"""The routes that list, get, put and delete documents: the named JSON values that configure an extension."""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, TypedDict

import msgspec

from kvstore.base.encoding.api import percent_decoded
from kvstore.base.http.messages import JSON, MSGPACK, Response
from kvstore.ports.http.answers import respond_in_pieces
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import Deleted
from kvstore.ports.http.kv import add_conditions, has_revision
from kvstore.ports.http.routes import IDENTITY, Route, Routes
from kvstore.reserved import RESERVED
from kvstore.rules.documents import depth_of
from kvstore.service.documents.copy import Document
from kvstore.service.documents.kind import DocumentKind
from kvstore.service.documents.operations import Documents
from kvstore.store.kv.ops import PutOptions

SHOWN_DEPTH_MAX: Final = 256
"""Documents nested deeper than this are not shown, because clients' parsers may fail on them. They can no
longer be written, but may be stored."""

_READ_ERRORS: Final = (501, 503, 504)
_WRITE_ERRORS: Final = (412, 415, 422, 429, *_READ_ERRORS)


def document_routes(kind: DocumentKind[Any], schema: Any, name_prefix: str) -> list[Route]:
    """Return the four routes for one kind of document. Their handlers take a `Documents` as the first
    argument. `schema` describes a document in OpenAPI."""
    path, one, many = RESERVED[kind.prefix].routes, kind.singular, kind.plural
    listing = TypedDict(many.title(), {many: dict[str, schema]})  # type: ignore[misc]
    routes, item, name = Routes(), path + "/{name}", name_prefix + one
    read = partial(routes.add, "GET", grant=kind.grant)
    write = partial(routes.add, path=item, body_limit="batch_bytes_max")

    @read(path, name=name_prefix + many, answers={200: ("", listing)}, errors=_READ_ERRORS)
    async def list_all(documents: Documents[Any], exchange: Exchange) -> None:
        """List all {many} by name."""
        found, is_msgpack = await documents.all(exchange), exchange.wants_msgpack
        head = (MSGPACK if is_msgpack else JSON) + exchange.head()
        await respond_in_pieces(exchange, head, _listing(kind, found, is_msgpack))

    @read(
        item,
        name=name,
        headers=("If-None-Match",),  # A browser sends it by itself, because the answer has an ETag.
        answers={200: ("", schema), 304: ("The caller already has this revision.", None)},
        errors=(404, *_READ_ERRORS),
    )
    async def get(documents: Documents[Any], exchange: Exchange, name: str) -> None:
        """Read the {one} with this name."""
        document = await documents.get(exchange, percent_decoded(name, "the name"))
        if has_revision(exchange.request.headers, document.revision):
            exchange.respond(Response(304, revision_head(document.revision) + exchange.head()))
        else:
            _respond(kind, exchange, document, exchange.head())

    stored = {200: (f"The {one} as it is stored.", schema)}

    @write(
        "PUT",
        name=f"{name}_put",
        audit=f"{one} set",
        headers=("If-Match", "If-None-Match", *IDENTITY),
        body=schema,
        answers=stored,
        errors=(413, 507, *_WRITE_ERRORS),
    )
    async def put(documents: Documents[Any], exchange: Exchange, name: str) -> None:
        """Create or replace the {one}. All nodes use the new version within a second."""
        body, media = exchange.request.body, exchange.request.headers.get("Content-Type", "")
        decoded, conditions = percent_decoded(name, "the name"), _conditions(exchange)
        document, done = await documents.put(exchange, decoded, body, media, conditions)
        exchange.act.note(state=kind.state_of(kind.as_written(msgspec.json.decode(document.value))))
        _respond(
            kind, exchange, document, exchange.head(done.clock_ms) + (REPLAYED if done.replayed else b"")
        )

    @write(
        "DELETE",
        name=f"{name}_delete",
        audit=f"{one} remove",
        headers=("If-Match", *IDENTITY),
        answers={200: ("It is absent.", Deleted)},
        errors=_WRITE_ERRORS,
    )
    async def delete(documents: Documents[Any], exchange: Exchange, name: str) -> None:
        """Delete the {one}."""
        decoded, conditions = percent_decoded(name, "the name"), _conditions(exchange)
        done = await documents.delete(exchange, decoded, conditions)
        content = Deleted(deleted=done.deleted, revision=done.revision)
        exchange.reply(content, 200, REPLAYED if done.replayed else b"", done.clock_ms)

    return [route._replace(summary=route.summary.format(one=one, many=many)) for route in routes]


def revision_head(revision: int) -> bytes:
    return b'ETag: "%d"\r\nKV-Revision: %d\r\n' % (revision, revision)


def _conditions(exchange: Exchange) -> PutOptions:
    conditions: PutOptions = {}
    add_conditions(exchange.request.headers, conditions)
    return conditions


def _listing(kind: DocumentKind[Any], found: dict[bytes, Document], is_msgpack: bool) -> Iterator[bytes]:
    """Encode `{plural: {name: document}}` in parts, one for each document."""
    encode = msgspec.msgpack.encode if is_msgpack else msgspec.json.encode
    if is_msgpack:
        yield b"\x81%b\xdf%b" % (encode(kind.plural), len(found).to_bytes(4, "big"))
    else:
        yield b"{%b:{" % encode(kind.plural)
    for number, (name, document) in enumerate(found.items()):
        key, value = encode(name.decode("utf-8", "replace")), _encoded(kind, document.value, is_msgpack)
        yield key + value if is_msgpack else b"%b%b:%b" % (b"," if number else b"", key, value)
    if not is_msgpack:
        yield b"}}"


def _respond(kind: DocumentKind[Any], exchange: Exchange, document: Document, head: bytes) -> None:
    is_msgpack = exchange.wants_msgpack
    head = (MSGPACK if is_msgpack else JSON) + revision_head(document.revision) + head
    exchange.respond(Response(200, head, _encoded(kind, document.value, is_msgpack)))


def _encoded(kind: DocumentKind[Any], value: bytes, is_msgpack: bool) -> bytes:
    """Convert a stored document to the format of the answer. A document that cannot be converted is replaced
    by an error object, so that it does not break the whole listing."""
    encode = msgspec.msgpack.encode if is_msgpack else msgspec.json.encode
    try:
        document = msgspec.json.decode(value)
        if value.count(b"[") + value.count(b"{") <= SHOWN_DEPTH_MAX or depth_of(document) <= SHOWN_DEPTH_MAX:
            written = kind.as_written(document)
            return encode(written) if is_msgpack or written is not document else value
        reason = "it is nested too deeply"
    except RecursionError:
        reason = "it is nested too deeply"
    except (msgspec.DecodeError, ValueError, OverflowError) as error:
        reason = str(error)
    return encode({"error": f"this document cannot be shown: {reason}"})
