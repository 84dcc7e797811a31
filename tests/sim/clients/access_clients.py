"""Clients that create users, use each new token at once at any node, and turn authentication on and off.

Each user is removed again. The meta shard keeps every version of the users' record whole, so with ever
more users it would grow faster than the slowest drawn snapshot travels, and no replica could catch up.
"""

import json
from random import Random

from chaos.history import Outcome
from kvstore.base.http.messages import Response
from kvstore.rules.access import tokens
from kvstore.rules.access.directory import EMPTY, Directory
from tests.sim.clients.caller import Ask, Attempt, Caller
from tests.sim.world.cluster import SimCluster

_JSON = {"Content-Type": "application/json"}
MODES = ("on", "on", "observe", "off")


class AccessClient(Caller):
    """Creates an administrator first; all other clients send that administrator's token."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        # No request identity, and so no late duplicates: they would bring removed users back.
        self.is_identified = False
        self.made = 0
        self.wrong: list[str] = []
        self.admin = tokens.make("root", b"\x01", b"r" * 20)
        cluster.headers = bearer(self.admin)

    def ask_next(self) -> None:
        rng = self.rng
        if self.made == 0 or rng.random() < 0.1:
            admin = {"name": "root", "tokens": hashes(self.admin)}
            self._send("PUT", "/v1/auth", {"mode": rng.choice(MODES), "admin": admin}, self._has_changed)
            return
        name = f"u{self.number}-{self.made}"
        token = tokens.make(name, b"\x01", rng.randbytes(20))
        self.made += 1

        def made(outcome: Outcome, response: Response | None) -> None:
            if response is None or response.status != 200:
                remove()
                return
            Attempt(self, Ask("GET", "/v1/info", bearer(token)), used).send()

        def used(outcome: Outcome, response: Response | None) -> None:
            if response is not None and response.status != 200:
                self.wrong.append(f"access: the new token of {name} is answered {response.status}")
            self.cluster.states["new token used"] += response is not None
            remove()

        def remove() -> None:
            Attempt(self, Ask("DELETE", f"/v1/users/{name}", {}), lambda *_: self.finished()).send()

        self._send("PUT", f"/v1/users/{name}", {"roles": [], "tokens": hashes(token)}, made)

    def _has_changed(self, outcome: Outcome, response: Response | None) -> None:
        self.made += response is not None and response.status == 200
        self.finished()

    def _send(self, method: str, target: str, content: object, done: object) -> None:
        Attempt(self, Ask(method, target, _JSON, json.dumps(content).encode()), done).send()  # type: ignore[arg-type]

    def check(self) -> list[str]:
        """Check that all nodes have the same user directory."""
        known = {name: process.node.access for name, process in self.cluster.processes.items()}
        newest: Directory = max(known.values(), key=lambda each: each._as_of).directory if known else EMPTY
        behind = sorted(name for name, access in known.items() if access.directory != newest)
        return self.wrong + [f"access: {name} has a stale copy of the users" for name in behind]


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def hashes(token: str) -> dict[str, str]:
    return {tokens.id_of(token) or "": tokens.hash_of(token)}
