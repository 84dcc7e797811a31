"""The routes with which `kvctl mirror` feeds a standby cluster, and `kvctl cluster promote` opens it."""

from __future__ import annotations

from typing import Final

import msgspec

from kvstore.base.encoding import bodies
from kvstore.base.encoding.admin_bodies import MirrorClaim, MirrorFeed
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.service.standby import MirrorProgress, Promotion

_DECODER: Final = msgspec.msgpack.Decoder(MirrorClaim | MirrorFeed)

routes = Routes()


@routes.add(
    "POST",
    "/v1/mirror",
    body={"application/msgpack": MirrorClaim | MirrorFeed},
    body_limit="batch_bytes_max",
    answers={200: ("", MirrorProgress)},
    errors=(409, 413, 501, 503, 504, 507),
    audit="mirror claim",
)
async def mirror(exchange: Exchange) -> None:
    """Run one step of feeding this cluster as a standby: claim or feed. MessagePack only."""
    step = bodies.decoded(_DECODER, exchange.request.body, 'an object with a "step", in MessagePack')
    standbys = exchange.service.standbys
    if isinstance(step, MirrorClaim):
        exchange.act.note(source=step.source, mirror=step.mirror)
        exchange.reply(await standbys.claim(exchange, step))
    else:
        exchange.act.skip()
        exchange.reply(await standbys.feed(exchange, step))


@routes.add(
    "POST",
    "/v1/cluster/promote",
    parameters=(Parameter("after", "string", "The `after` of the previous answer."),),
    answers={200: ("", Promotion)},
    errors=(409, 501, 503, 504),
    audit="cluster promote",
)
async def promote(exchange: Exchange) -> None:
    """Make a standby writable at its last whole cut. Repeat the request until the answer says `done`."""
    try:
        after = bytes.fromhex(exchange.query.get("after", b"").decode())
    except ValueError:
        raise InvalidArgument("give the `after` of the previous answer", parameter="after") from None
    exchange.reply(await exchange.service.standbys.promote(exchange, after))
