"""Keeps a client at the cluster to which its endpoints lead, through a switchover or a failover.

Each request names the client's cluster in `KV-Cluster`, and the nodes of any other refuse it. So a client
changes its cluster only by a *move*, which replaces its routes and its session. Whether to move is decided by
a *survey* of the endpoints, which runs in the background while the client is in use. A survey uses new
connections, because an open one outlives a change in DNS or in a load balancer.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.client.transport import codec
from kvstore.client.transport.exchange import Event, Fault, Send, Sleep
from kvstore.client.transport.reachability import WHICH
from kvstore.client.transport.routes import OLD_DATA, cluster_id_of, is_misdirected
from kvstore.errors import KvError, ReadOnly

if TYPE_CHECKING:
    from kvstore.client.transport.plan import ClientCore, Plan

TRUST_S = 4.0
"""If the last survey is older than this, as in a client that was idle, calls wait for the next."""
GAP_S = 0.05
"""The pause between the surveys that refusals cause."""
ANSWER_S = 1.0
TICK_S = 0.5
"""How often watches, long polls and the holders of locks call `tick`."""

_IS_WRITABLE = WHICH._replace(target="/v1/routes?writable=1")


class _Sighting(NamedTuple):
    """Where an endpoint leads."""

    cluster: str | None
    is_read_only: bool = False
    is_dead: bool = False
    """No node is there: connections fail, or a load balancer has no server."""
    is_standby: bool = False


class Sites:
    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._endpoints = list(core.routes.seeds)
        """The one that has last led to the present cluster is first."""
        self._began_at = -math.inf
        """Of the last survey that has ended."""
        self._seen: dict[str, _Sighting] = {}
        """What that survey has found."""
        self._busy_until = -math.inf
        self._was_slow = False
        self._refused_at = -math.inf

    @property
    def is_watchful(self) -> bool:
        """Whether the endpoints can come to lead elsewhere without a request noticing it. Nor does a read
        notice that a standby was promoted."""
        core = self._core
        return core.routes.cluster is not None and (core.has_used_standby or not core.routes.are_seeds_nodes)

    def tick(self, now: float) -> bool:
        """Begin a survey if one is due. Returns whether a call should wait for it."""
        routes = self._core.routes
        if now < routes.survey_due_at:
            return False
        if not self.is_watchful:
            routes.note_survey(now)
            return False
        self.hurry(now)
        return now - routes.surveyed_at > TRUST_S

    def hurry(self, now: float) -> None:
        """Begin a survey, unless one is running or has just ended."""
        if self._core.spawn_survey is not None and now >= self._busy_until:
            # The survey lowers this when it ends. But it may never start, if no thread is left.
            self._busy_until = now + 2 * ANSWER_S * len(self._endpoints)
            self._core.spawn_survey(self._survey(now))

    def on_error(self, error: KvError, now: float) -> None:
        """Take note of an answer to a request that has named the present cluster."""
        reason = error.fields.get("reason")
        self._core.has_used_standby |= reason == "standby"
        if is_misdirected(error):
            self.hurry(now)
        elif self.is_watchful and (isinstance(error, ReadOnly) or reason in OLD_DATA):
            self._refused_at = now
            self.hurry(now)

    def wait(self, since: float, limit_s: float, event: Event) -> Plan[Event]:
        """Wait for the end of a survey that has begun at `since` or later. While a silent endpoint makes the
        surveys slow, calls do not wait for them."""
        routes, until, pause_s = self._core.routes, event.now + min(limit_s, ANSWER_S), 0.001
        while (
            self._began_at < since
            and not self._was_slow
            and event.now + pause_s < until
            and not routes.is_left
        ):
            self.hurry(event.now)
            event = yield Sleep(pause_s)
            pause_s = min(1.5 * pause_s, GAP_S)
        return event

    def strangers(self, since: float) -> dict[str, str | None] | None:
        """The endpoints that did not lead to the present cluster, each with the one that it named, if any.
        None until a survey that has begun at `since` or later has ended."""
        if self._began_at < since:
            return None
        present = self._core.routes.cluster
        return {address: each.cluster for address, each in self._seen.items() if each.cluster != present}

    def _survey(self, now: float) -> Plan[None]:
        present, was_refused = self._core.routes.cluster, now - self._refused_at < TRUST_S
        seen: dict[str, _Sighting] = {}
        for address in list(self._endpoints):
            event = yield Send(address, WHICH, ANSWER_S)
            found = seen[address] = _sighting(event)
            if event.reply is not None and found.cluster == present:
                self._core.learn_site(event.reply.headers, address, event.now)
                self._core.routes.entrances.add(address)
                self._endpoints.sort(key=address.__ne__)
                if not (found.is_read_only or was_refused):
                    break
        else:
            yield from self._consider(present, seen, was_refused)
        ended_at = (yield Sleep(0.0)).now
        self._began_at, self._seen, self._busy_until = now, seen, ended_at + GAP_S
        self._was_slow = ended_at - now > 0.8 * ANSWER_S
        self._core.routes.note_survey(ended_at)

    def _consider(self, present: str | None, seen: dict[str, _Sighting], was_refused: bool) -> Plan[None]:
        """Move to a writable cluster, if the present one refuses writes or no endpoint leads to it. Failing
        that, the client of a standby moves to the standby that has replaced it. That is built in an empty
        cluster, so such a client moves to no empty one but its standby's source."""
        here = next((address for address, each in seen.items() if each.cluster == present), None)
        # A node without a replica hears of a promotion a moment late, but asks the shards for `_IS_WRITABLE`.
        others = {each.cluster: at for at, each in seen.items() if was_refused or not each.is_read_only}
        for cluster, address in others.items():
            if cluster is None or cluster == present or self._core.reads_old_site:
                continue
            event = yield Send(address, _IS_WRITABLE, ANSWER_S)
            offer = _routes_in(event, cluster)
            if not offer.get("writable"):
                continue
            own: Mapping[str, Any] = {}
            if here is not None:
                # The refusal may be over, or have come from a replica that lags.
                event = yield Send(here, _IS_WRITABLE, ANSWER_S)
                own = _routes_in(event, present)
                may_move = not own.get("writable")
            else:
                may_move = was_refused or self._is_abandoned(seen, offer)
            if self._core.routes.is_standby and offer.get("empty") and own.get("source") != cluster:
                continue
            if may_move and self._core.routes.cluster == present:
                self._move(offer, address, event.now)
                return
        if here is None and self._core.routes.is_standby:
            yield from self._follow_standby(present, seen)

    def _follow_standby(self, present: str | None, seen: dict[str, _Sighting]) -> Plan[None]:
        for address, each in seen.items():
            if each.is_standby and self._is_abandoned(seen, {"cluster": each.cluster}):
                event = yield Send(address, _IS_WRITABLE, ANSWER_S)
                offer = _routes_in(event, each.cluster)
                if offer and not offer.get("empty") and self._core.routes.cluster == present:
                    self._move(offer, address, event.now)
                    self._core.routes.is_standby = True
                    return

    def _is_abandoned(self, seen: dict[str, _Sighting], offer: Mapping[str, Any]) -> bool:
        """Whether the endpoints that name no cluster can be disregarded. A silent one cannot. A dead one may
        be restarting, so there must be a sign that an operator wants the move: the other cluster is the
        promoted standby of this one, or has taken over one of its addresses."""
        routes = self._core.routes
        former = routes.entrances.union(routes.node_addresses)
        is_wanted = offer.get("source") == routes.cluster or any(
            each.cluster == offer["cluster"] and address in former for address, each in seen.items()
        )
        return all(each.cluster or (each.is_dead and is_wanted) for each in seen.values())

    def _move(self, offer: Mapping[str, Any], address: str, now: float) -> None:
        import logging  # late, so that one-shot commands start faster

        core, old = self._core, self._core.routes
        logging.getLogger("kvstore.client").warning(
            "%s leads to another cluster: moving from %s to %s", address, old.cluster, offer["cluster"]
        )
        core.routes = old.leave(address)
        core.sessions.abandon()
        core.order.given_up.clear()
        core.order.given_up_ranges.clear()
        core.slow.clear()
        self._refused_at = -math.inf
        core.learn_cluster(offer["cluster"], address, now)
        if old.node_addresses:
            with suppress(codec.Garbled):
                core.routes.learn(offer, now)


def _sighting(event: Event) -> _Sighting:
    if (reply := event.reply) is None:
        return _Sighting(
            None, is_dead=event.failure is not None and event.failure.fault in (Fault.NOT_SENT, Fault.LOST)
        )
    is_dead = reply.status in (502, 503) and "kv-request-id" not in reply.headers
    cluster = cluster_id_of(reply.headers.get("kv-cluster"))
    return _Sighting(cluster, "kv-read-only" in reply.headers, is_dead, "kv-standby" in reply.headers)


def _routes_in(event: Event, cluster: str | None) -> Mapping[str, Any]:
    """Empty unless that cluster has answered."""
    if event.reply is not None and event.reply.status == 200:
        with suppress(codec.Garbled):
            if (found := codec.document(event.reply)).get("cluster") == cluster:
                return found
    return {}
