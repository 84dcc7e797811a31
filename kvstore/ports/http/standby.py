"""The routes with which `kvctl mirror` feeds a standby cluster, and a promotion or a switchover opens it."""

from typing import Final

import msgspec

from kvstore.backup_format.switchover import SourceState, SourceStep, TargetState, TargetStep
from kvstore.base.encoding import api, bodies
from kvstore.base.encoding.admin_bodies import MirrorClaim, MirrorFeed
from kvstore.errors import InvalidArgument
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import Parameter, Routes
from kvstore.service.backup.promotion_check import PromotionCheck
from kvstore.service.backup.standby import MirrorProgress, Promotion

_DECODER: Final = msgspec.msgpack.Decoder(MirrorClaim | MirrorFeed)
_ERRORS: Final = (409, 501, 503, 504)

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
    audit="cluster promote",
    errors=_ERRORS,
)
async def promote(exchange: Exchange) -> None:
    """Make a standby writable at the last consistent state that it has received. Repeat the request, with the
    answer's `after`, until it says `done`. It is refused while the source's changes still arrive."""
    try:
        text = exchange.query.get("after", b"").decode()
        after = PromotionCheck.of_text(text) or bytes.fromhex(text)
    except ValueError:
        raise InvalidArgument("give the `after` of the previous answer", parameter="after") from None
    exchange.reply(await exchange.service.standbys.promote(exchange, after))


@routes.add(
    "GET",
    "/v1/switchover/source",
    parameters=(Parameter("locks", "boolean", "Also find out for how long locks are still held."),),
    answers={200: ("", SourceState)},
    errors=_ERRORS[1:],
)
async def switchover_source(exchange: Exchange) -> None:
    """Show whether a switchover has closed this cluster to writes."""
    with_locks = api.flag_of(exchange.query, "locks")
    exchange.reply(await exchange.service.switchovers.source(exchange, with_locks=with_locks))


@routes.add(
    "POST",
    "/v1/switchover/source",
    body=SourceStep,
    answers={200: ("", SourceState)},
    errors=_ERRORS,
    audit="cluster switchover",
)
async def step_source(exchange: Exchange) -> None:
    """Close this cluster to writes for a switchover, reopen it after a cancellation, or retire it after the
    commit."""
    step = exchange.body(SourceStep, "a SourceStep")
    exchange.act.note(step=step.step, target=step.target)
    exchange.reply(await exchange.service.switchovers.step_source(exchange, step))


@routes.add("GET", "/v1/switchover/target", answers={200: ("", TargetState)}, errors=_ERRORS)
async def switchover_target(exchange: Exchange) -> None:
    """Show this standby's last cut, and which switchovers it has cancelled or committed."""
    exchange.reply(await exchange.service.switchovers.target(exchange))


@routes.add(
    "POST",
    "/v1/switchover/target",
    body=TargetStep,
    body_limit="txn_bytes_max",
    answers={200: ("", TargetState)},
    errors=(413, *_ERRORS),
    audit="cluster switchover",
)
async def step_target(exchange: Exchange) -> None:
    """Commit a switchover if this standby has the source's last cut, or cancel it."""
    step = exchange.body(TargetStep, "a TargetStep")
    exchange.act.note(step=step.step)
    state = await exchange.service.switchovers.step_target(exchange, step)
    if not (state.committed if step.step == "commit" else state.cancelled >= step.number):
        exchange.act.skip()
    exchange.reply(state)
