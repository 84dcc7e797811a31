"""The base of all simulated clients: choice of node, retries and pacing.

A caller behaves like the real client: it has a session, retries an unknown outcome with the same identity at
another node until its deadline, and then records "unknown". Callers without an identity never send a write
twice. Each kind of client is a subclass in its own file; see `crowd.py`.
"""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

import msgspec

from chaos.history import Outcome
from kvstore.base.http.messages import Request, Response
from kvstore.types import NodeId
from tests.sim.world.cluster import SimCluster

DEADLINE_S = 5.0
ATTEMPT_S = 1.5
HURRY_S = 0.02

parse = msgspec.json.decode


class Ask(NamedTuple):
    """One request."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes = b""


type Done = Callable[[Outcome, Response | None], None]
"""Callback with the outcome. `refused`: not applied. `unknown`: maybe applied. `ok`: answered, any status."""


class Caller:
    """One sequential client. Subclasses define `ask_next`, which must eventually call `finished`."""

    def __init__(self, cluster: SimCluster, number: int, rng: Random) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.number = number
        self.rng = rng
        self.is_identified = number % 2 == 0
        self.session = f"{rng.getrandbits(128):032x}"
        self.sequence = 0
        self.is_stopped = False
        self.is_reader = False
        """Whether the client keeps running while writes are suspended (`may_only_read`)."""
        self.late_share = 0.0
        """Share of the identified writes of which a delayed duplicate arrives later."""
        self.loyalty = 0.0
        """Probability of using the same node as for the previous request."""
        self.home: NodeId | None = None
        self.wants_leader_of: str | None = None
        """The key whose leader the client prefers when it needs a new node, like a client with routes."""
        self.attempt_s, self.deadline_s = ATTEMPT_S, DEADLINE_S
        """Timeout of one attempt, and of the operation with all its retries."""

    # ---- for each kind of client -----------------------------------------------------------------

    def ask_next(self) -> None:
        """Begin the next operation."""
        raise NotImplementedError

    def check(self) -> list[str]:
        """Describe the wrong answers, at the end of the run. The shared history is checked elsewhere."""
        return []

    def end_threads(self) -> None:
        """Called when the run is over, also after an early end."""

    # ---- pace ------------------------------------------------------------------------------------

    def start(self) -> None:
        self.world.after(self.rng.uniform(0, 0.2), self._next)

    def _next(self) -> None:
        if self.is_stopped:
            return
        if self.is_reader or not self.may_only_read():
            wait_s = self.cluster.lull_until - self.world.now
            if wait_s <= 0:
                self.ask_next()
                return
        else:
            wait_s = 0.05
        self.world.after(wait_s + self.rng.uniform(0, 0.05), self._next)

    def may_only_read(self) -> bool:
        return self.world.now < self.cluster.reads_only_until

    def finished(self) -> None:
        """Schedule the next operation. Clients speed up after a fault, when wrong answers are likeliest."""
        think_s = HURRY_S if self.world.now < self.cluster.hurry_until else self.cluster.think_s

        def wake() -> None:
            if wake in self.cluster.thinking:
                del self.cluster.thinking[wake]
                self._next()

        self.cluster.thinking[wake] = None
        self.world.after(self.rng.uniform(0, think_s), wake)

    # ---- choice of node --------------------------------------------------------------------------

    def node(self) -> NodeId:
        if self.home is None or self.rng.random() >= self.loyalty:
            self.home = self._new_home()
        return self.home

    def _new_home(self) -> NodeId:
        if self.cluster.is_behind_balancer:
            return self.cluster.behind_balancer(self.rng)
        if self.wants_leader_of is not None:
            leader = self.cluster.leader_of(self.cluster.shard_of(self.wants_leader_of))
            if leader is not None:
                return leader.name
        return self.rng.choice(self.cluster.node_ids())

    def timeout_s(self) -> float:
        """The timeout of each attempt of the next operation."""
        return self.attempt_s

    def disappointed(self) -> None:
        """Called after a failed request: switch to another node half of the time."""
        if self.rng.random() < 0.5:
            self.home = None

    def identify(self, ask: Ask) -> Ask:
        """Add the session and the next sequence number to a write, if the client is identified."""
        if not self.is_identified:
            return ask
        self.sequence += 1
        identity = {
            "KV-Session": self.session,
            "KV-Sequence": str(self.sequence),
            "KV-Acked-Below": str(self.sequence),
        }
        return ask._replace(headers=ask.headers | identity)


class Attempt:
    """One operation, retried as often as is safe. `done` is called once. `node` is the last node tried.
    A POST that `only_reads` gets no identity, and is repeated like a GET."""

    def __init__(self, caller: Caller, ask: Ask, done: Done, *, only_reads: bool = False) -> None:
        self.caller = caller
        self.is_write = ask.method != "GET" and not only_reads
        self.ask = caller.identify(ask) if self.is_write else ask
        self.done = done
        self.timeout_s = caller.timeout_s()
        self.deadline = caller.world.now + caller.deadline_s
        self.number = 0
        self.copies = 0
        """The number of delayed duplicates that were sent, whose answers are ignored."""
        self.refusal_count = 0
        self.is_over = False
        self.was_unknown = False
        self.node = NodeId("")
        self._request: Request | None = None

    def hang_up(self) -> None:
        """Close the connection and stop retrying."""
        if not self.is_over:
            self.caller.cluster.hang_up(self.node, self._request)
            self._end("unknown", None)

    def send(self) -> None:
        caller, world = self.caller, self.caller.world
        self.number += 1
        number = self.number
        self.node = caller.node()
        delay = caller.rng.uniform(0.0002, 0.002)
        world.after(delay, self._arrive, self.node, number)
        if self.is_write and caller.is_identified and caller.rng.random() < caller.late_share:
            self.copies += 1
            world.after(caller.rng.uniform(0, 6), self._arrive, caller.node(), 0)
            # The duplicate may be applied even if all other attempts are refused.
            self.was_unknown = True
        world.after(self.timeout_s + min(0.2, self.timeout_s), self._on_answer, None, number)

    def _arrive(self, node: NodeId, number: int) -> None:
        caller, ask = self.caller, self.ask

        def answered(response: Response | None) -> None:
            delay = caller.rng.uniform(0.0002, 0.002)
            caller.world.after(delay, self._on_answer, response, number)

        headers = ask.headers | {"KV-Timeout": f"{int(self.timeout_s * 1000)}ms"}
        if "KV-Session" in headers and number + self.copies > 1:
            headers["KV-Attempt"] = str(number + self.copies)
        source = f"10.0.2.{0 if caller.cluster.is_behind_balancer else caller.number}"
        request = caller.cluster.request(node, ask.method, ask.target, headers, ask.body, answered, source)
        if number == self.number:
            self._request = request

    def _on_answer(self, response: Response | None, number: int) -> None:
        if self.is_over or number != self.number:
            return
        caller = self.caller
        if response is None or response.status == 504:
            self.was_unknown = self.was_unknown or self.is_write
            self._retry_or_end("unknown", not self.is_write or caller.is_identified)
        elif response.status in (429, 503, 507) or (
            response.status == 409 and b"a switchover to" in response.body
        ):
            caller.cluster.states["disk full"] += response.status == 507
            self.refusal_count += 1
            self._retry_or_end("unknown" if self.was_unknown else "refused", True)
        else:
            self._end("ok", response)

    def _retry_or_end(self, outcome: Outcome, may_retry: bool) -> None:
        caller = self.caller
        caller.disappointed()
        if may_retry and caller.world.now < self.deadline:
            self.number += 1
            caller.world.after(caller.rng.uniform(0.01, 0.2), self.send)
        else:
            self._end(outcome, None)

    def _end(self, outcome: Outcome, response: Response | None) -> None:
        self.is_over = True
        if response is not None and "Idempotency-Replayed" in response.headers:
            self.caller.cluster.states["replayed session result"] += 1
        said = b"" if response is None else response.body
        self.caller.world.stir(b"%d %a %b" % (self.caller.number, outcome, said))
        self.done(outcome, response)
