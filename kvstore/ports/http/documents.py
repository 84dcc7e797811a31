"""The routes that list, get, put and delete the documents of one kind."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, TypedDict

import msgspec

from kvstore.documents import depth_of
from kvstore.http.messages import JSON, MSGPACK, Response
from kvstore.ports.http.answers import respond_in_pieces
from kvstore.ports.http.exchange import REPLAYED, Exchange
from kvstore.ports.http.items import Deleted
from kvstore.ports.http.routes import IDENTITY, Route
from kvstore.reserved import RESERVED
from kvstore.service.document_copy import Document
from kvstore.service.document_kind import DocumentKind
from kvstore.service.documents import Documents
from kvstore.wire.api import percent_decoded

SHOWN_DEPTH_MAX: Final = 256
"""Parsers fail on much deeper JSON, which an earlier release may have stored."""

_READ_ERRORS: Final = (501, 503, 504)
_DELETE_ERRORS: Final = (415, 422, 429, *_READ_ERRORS)


def document_routes(kind: DocumentKind[Any], schema: Any, name_prefix: str) -> list[Route]:
    """The handlers take a `Documents` as their first argument. `schema` describes a document in OpenAPI."""
    path, one, many = RESERVED[kind.prefix].routes, kind.singular, kind.plural
    listing = TypedDict(many.title(), {many: dict[str, schema]})  # type: ignore[misc]
    read = Route("GET", path + "/{name}", _get, name_prefix + one, f"Read the {one} with this name.")
    read = read._replace(
        answers={200: ("", schema)}, errors=(404, *_READ_ERRORS), body_limit="batch_bytes_max"
    )
    return [
        Route("GET", path, _list, name_prefix + many, f"List all {many} by name.", kind.grant)._replace(
            answers={200: ("", listing)}, errors=_READ_ERRORS
        ),
        read._replace(grant=kind.grant),
        read._replace(
            method="PUT",
            handler=_put,
            name=f"{read.name}_put",
            summary=f"Create or replace the {one}. All nodes use the new version within a second.",
            headers=IDENTITY,
            body=schema,
            answers={200: (f"The {one} as it is stored.", schema)},
            errors=(413, 507, *_DELETE_ERRORS),
        ),
        read._replace(
            method="DELETE",
            handler=_delete,
            name=f"{read.name}_delete",
            summary=f"Delete the {one}.",
            headers=IDENTITY,
            answers={200: (f"The {one} is deleted, or was absent.", Deleted)},
            errors=_DELETE_ERRORS,
        ),
    ]


def revision_head(revision: int) -> bytes:
    return b'ETag: "%d"\r\nKV-Revision: %d\r\n' % (revision, revision)


async def _get(documents: Documents[Any], exchange: Exchange, name: str) -> None:
    _respond(exchange, await documents.get(exchange, percent_decoded(name, "the key")), exchange.head())


async def _put(documents: Documents[Any], exchange: Exchange, name: str) -> None:
    body, media_type = exchange.request.body, exchange.request.headers.get("Content-Type", "")
    document, changed = await documents.put(exchange, percent_decoded(name, "the key"), body, media_type)
    _respond(exchange, document, exchange.head(changed.clock_ms) + (REPLAYED if changed.replayed else b""))


async def _delete(documents: Documents[Any], exchange: Exchange, name: str) -> None:
    changed = await documents.delete(exchange, percent_decoded(name, "the key"))
    content = Deleted(deleted=changed.deleted, revision=changed.revision)
    exchange.reply(content, 200, REPLAYED if changed.replayed else b"", changed.clock_ms)


async def _list(documents: Documents[Any], exchange: Exchange) -> None:
    found, is_msgpack = await documents.all(exchange), exchange.wants_msgpack
    head = (MSGPACK if is_msgpack else JSON) + exchange.head()
    await respond_in_pieces(exchange, head, _listing(documents.kind.plural, found, is_msgpack))


def _listing(field: str, found: dict[bytes, Document], is_msgpack: bool) -> Iterator[bytes]:
    """Encode `{field: {name: document}}` in parts, one for each document."""
    encode = msgspec.msgpack.encode if is_msgpack else msgspec.json.encode
    if is_msgpack:
        yield b"\x81%b\xdf%b" % (encode(field), len(found).to_bytes(4, "big"))
    else:
        yield b"{%b:{" % encode(field)
    for number, (name, document) in enumerate(found.items()):
        key, value = encode(name.decode("utf-8", "replace")), _encoded(document.value, is_msgpack)
        yield key + value if is_msgpack else b"%b%b:%b" % (b"," if number else b"", key, value)
    if not is_msgpack:
        yield b"}}"


def _respond(exchange: Exchange, document: Document, head: bytes) -> None:
    is_msgpack = exchange.wants_msgpack
    head = (MSGPACK if is_msgpack else JSON) + revision_head(document.revision) + head
    exchange.respond(Response(200, head, _encoded(document.value, is_msgpack)))


def _encoded(value: bytes, is_msgpack: bool) -> bytes:
    """Convert a stored document to the format of the answer. A document that cannot be converted is replaced
    by an error object, so that it does not break the whole listing."""
    encode = msgspec.msgpack.encode if is_msgpack else msgspec.json.encode
    try:
        document = msgspec.json.decode(value)
        if value.count(b"[") + value.count(b"{") <= SHOWN_DEPTH_MAX or depth_of(document) <= SHOWN_DEPTH_MAX:
            return encode(document) if is_msgpack else value
        reason = "it is nested too deeply"
    except RecursionError:
        reason = "it is nested too deeply"
    except (msgspec.DecodeError, ValueError, OverflowError) as error:
        reason = str(error)
    return encode({"error": f"this document cannot be shown: {reason}"})
