"""What a scripted node answers to a limiter."""

import json

from kvstore.client.transport.exchange import Reply


def reply(status, content):
    return Reply(status, {"content-type": "application/json"}, json.dumps(content).encode())


ALLOWED = reply(200, {"results": [{"allowed": True}]})
NO_LEADER = reply(503, {"code": "no-leader", "status": 503, "detail": "an election"})
