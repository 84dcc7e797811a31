"""The route with which `kvctl import` brings keys over from an etcd."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, NotRequired, TypedDict

import msgspec

from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes

if TYPE_CHECKING:
    from kvstore.ports.etcd.service.imports import Imports


class EtcdKeys(msgspec.Struct, forbid_unknown_fields=True):
    items: list[Annotated[list[bytes], msgspec.Meta(min_length=2, max_length=2)]]
    """Each is a key, as etcd's clients see it, and its value."""
    deletes: list[bytes] = []
    """Keys to delete after the puts."""
    keep_above: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)] = 0
    """If this is not 0 and any of `deletes` has a higher revision, none of them is deleted."""
    source_revision: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The puts and all later writes get revisions above this one."""


class Imported(TypedDict):
    imported: int
    kept: NotRequired[bool]


routes = Routes()


@routes.add(
    "POST",
    "/v1/etcd/import",
    grant="etcd-write",
    body=EtcdKeys,
    body_limit="batch_bytes_max",
    answers={200: ("All keys are written.", Imported)},
    errors=(413, 501, 503, 504, 507),
    audit="etcd import",
)
async def etcd_import(imports: Callable[[], Imports], exchange: Exchange) -> None:
    """Put keys into the key space of the etcd port, in order. In JSON, bytes are base64."""
    body = exchange.body(EtcdKeys, 'an object like {"items": [[KEY, VALUE]]}')
    pairs = [(key, value) for key, value in body.items]
    is_whole = await imports().write(exchange, pairs, body.deletes, body.source_revision, body.keep_above)
    answer = Imported(imported=len(body.items))
    exchange.act.totals["keys"] = len(body.items)
    if not is_whole:
        answer["kept"] = True
    elif body.deletes:
        exchange.act.totals["deleted"] = len(body.deletes)
    if body.source_revision:
        exchange.act.note(source_revision=body.source_revision)
    exchange.reply(answer)
