"""The last request of a client, which acknowledges all its writes so that the store can drop their results.

Each write acknowledges only earlier writes, so the last result would otherwise be kept until the session
expires. The request only saves the store space, so its failure is ignored.
"""

from __future__ import annotations

import json

from kvstore.client import codec
from kvstore.client.exchange import Request, Send
from kvstore.client.plan import ClientCore, Plan

SESSION_END_S = 0.5
"""How long closing a client waits for this request."""
BACKGROUND_S_MAX = 2.0
"""How long closing a client waits for background work, like the release of locks."""


def end_session(core: ClientCore) -> Plan[None]:
    """Acknowledge the finished writes of the current session, at the node that last answered one of them."""
    session = core.sessions.current
    if session is None or session.answered_by is None or not session.shards:
        return
    headers = {
        "Content-Type": "application/json",
        "KV-Timeout": codec.milliseconds(SESSION_END_S),
        "KV-Session": session.name,
        "KV-Sequence": str(session.next_sequence),
        "KV-Acked-Below": str(session.acked_below),
    }
    body = json.dumps({"ops": [], "shards": sorted(session.shards)}).encode()
    session.shards.clear()
    yield Send(session.answered_by, Request("POST", "/v1/batch", headers, body), SESSION_END_S)
