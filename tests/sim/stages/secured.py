"""A staged cluster with authentication on."""

import json

from kvstore.rules.access import tokens
from tests.sim.clients.access_clients import bearer, hashes
from tests.sim.stages.script import N1, Script

JSON = {"Content-Type": "application/json"}
ROOT, ANN, EVE = (tokens.make(name, b"\x01", b"s" * 20) for name in ("root", "ann", "eve"))


def put(script: Script, node: str, target: str, content: object) -> None:
    answer = script.ask(node, "PUT", target, json.dumps(content).encode(), JSON)  # type: ignore[arg-type]
    assert answer.status == 200, answer.body


def secured(shards: int = 1) -> Script:
    """A cluster with authentication on, in which ann may read `a`."""
    script = Script(shards=shards)
    script.start()
    script.cluster.headers = bearer(ROOT)
    put(script, N1, "/v1/auth", {"mode": "on", "admin": {"name": "root", "tokens": hashes(ROOT)}})
    put(script, N1, "/v1/roles/reader", {"grants": ["read a"]})
    put(script, N1, "/v1/users/ann", {"roles": ["reader"], "tokens": hashes(ANN)})
    return script
