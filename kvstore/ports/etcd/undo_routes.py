"""The routes with which `kvctl backup restore --etcd` restores keys to an earlier state."""

from collections.abc import Callable
from typing import TYPE_CHECKING, TypedDict

from kvstore.backup_format.undo import EtcdChanges, Undone
from kvstore.base.encoding import api
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Routes
from kvstore.store.etcd.space import lease_number

if TYPE_CHECKING:
    from kvstore.ports.etcd.service.undo import Undo


class LeaseAlive(TypedDict):
    alive: bool


routes = Routes()


@routes.add(
    "POST",
    "/v1/etcd/undo",
    body=EtcdChanges,
    body_limit="batch_bytes_max",
    answers={200: ("What became of each change.", Undone)},
    errors=(409, 413, 501, 503, 504, 507),
    audit="etcd undo",
)
async def etcd_undo(undo: Callable[[], Undo], exchange: Exchange) -> None:
    """Put or delete keys of the etcd port, each unless it has changed. In JSON, bytes are base64."""
    outcomes = await undo().run(exchange, exchange.body(EtcdChanges, 'an object with "changes"').changes)
    exchange.act.totals.update(outcomes)
    exchange.reply(Undone(outcomes))


@routes.add("GET", "/v1/etcd/leases/{id}", answers={200: ("", LeaseAlive)}, errors=(501, 503, 504))
async def etcd_lease(undo: Callable[[], Undo], exchange: Exchange, encoded_id: str) -> None:
    """Check whether a lease of the etcd port still exists. Give its id in the form that backups use."""
    if not (number := lease_number(api.percent_decoded(encoded_id, "the lease"))):
        raise InvalidArgument("expected the id of a lease: {etcd} and 16 hexadecimal digits")
    exchange.reply(LeaseAlive(alive=await undo().is_alive(exchange, number)))
