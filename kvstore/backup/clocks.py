"""Compares this machine's clock with a cluster's. The *skew* is how far this machine is ahead."""

from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

from kvstore.backup.events import OnEvent, Trouble
from kvstore.client.blocking.driver import Driver
from kvstore.client.transport.exchange import Reply
from kvstore.client.transport.plan import ApiCall, Kind

SKEW_S = 3.0
"""This machine's clock counts as wrong if it differs from the cluster's by more than this."""


def measure_skew_ms(driver: Driver, report: OnEvent) -> int:
    """Returns how far this machine's clock is ahead of a node's clock, and reports a warning unless the
    result is 0. The caller must correct its own times by the result."""
    sent_s = _now_s()
    call = ApiCall(Kind.READ, "GET", "/v1/cluster", lambda reply: skew_ms_in(reply, sent_s, _now_s()))
    if skew_ms := driver.call(call, None):
        report(Trouble(f"this machine's clock is {skew_text(skew_ms)}: going by the cluster's"))
    return skew_ms


def skew_ms_in(reply: Reply, sent_s: float, received_s: float) -> int:
    """Estimates the skew from the reply's `Date` header, to about a second. Returns 0 if the clocks agree
    within `SKEW_S`, or if there is no such header."""
    try:
        # Add a second, because the header is rounded down to seconds and a node updates it only once a
        # second.
        node_s = parsedate_to_datetime(reply.headers.get("date", "")).timestamp() + 1
    except ValueError:
        return 0
    skew_s = min(max(node_s, sent_s), received_s) - node_s
    return round(skew_s * 1000) if abs(skew_s) > SKEW_S else 0


def skew_text(skew_ms: int) -> str:
    return f"about {abs(skew_ms) / 1000:,.0f} s {'ahead of' if skew_ms > 0 else 'behind'} the cluster's"


def _now_s() -> float:
    return datetime.now(UTC).timestamp()
