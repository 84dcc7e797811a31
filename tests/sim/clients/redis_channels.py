"""Publishers and subscribers of the Redis port. Each message is unique, and all go through one database, so
they have one order. A subscription must get an unbroken piece of it."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import combinations
from math import inf
from random import Random
from typing import Any

from chaos.history import History, Operation
from chaos.redis_requests import Calls
from tests.sim.clients.caller import Caller
from tests.sim.clients.redis_clients import RedisCaller
from tests.sim.world.cluster import SimCluster
from tests.sim.world.redis_link import ErrorReply, Link

CHANNEL = "news"


class Publisher(RedisCaller):
    def ask_next(self) -> None:
        message = self.unique()
        self.perform("publish", CHANNEL, message, self._calls(message))

    def _calls(self, message: str) -> Calls:
        publish = ("PUBLISH", CHANNEL, message)
        script = ("EVAL", "return redis.call(unpack(ARGV))", "0", *publish)
        yield self.rng.choice(
            ([publish], [script], [("MULTI",), ("SET", CHANNEL, message), publish, ("EXEC",)])
        )
        return "ok", None


@dataclass
class Subscription:
    asked: float
    confirmed: float = inf
    messages: list[str] = field(default_factory=list)
    clock_error_s: float = 0.0
    """It may begin this much early: its node's clock may jump while it waits, or outrun the leader's."""
    is_complete: bool = False
    """It was still open long after the last message."""


class Subscriber(Caller):
    """Subscribes at one node after another. `history` is the publishers'."""

    def __init__(self, cluster: SimCluster, number: int, history: History, rng: Random) -> None:
        super().__init__(cluster, number, rng)
        self.is_reader = True
        self.history = history
        self.crowd: list[Subscriber] = []
        """Set in the one subscriber that judges them all."""
        self.subscriptions: list[Subscription] = []
        self._link: Link | None = None
        self._asked_by_node_s = 0.0

    def ask_next(self) -> None:
        process = self.cluster.processes.get(self.node())
        if process is None:
            self.finished()
            return
        self.subscriptions.append(Subscription(self.world.now))
        self._asked_by_node_s = process.runtime.now()
        self._link = Link(process, self.rng, self._on_reply)
        self._link.send(self.rng.choice((("SUBSCRIBE", CHANNEL), ("PSUBSCRIBE", CHANNEL[:2] + "*"))))
        self.world.after(self.rng.uniform(0, 8), self._leave, self._link)

    def _on_reply(self, reply: Any) -> None:
        if isinstance(reply, ErrorReply):
            self._link.close()
            self._leave(self._link)
        elif reply[0].endswith("subscribe"):
            last = self.subscriptions[-1]
            last.confirmed = self.world.now
            measured_s = self._link.process.runtime.now() - self._asked_by_node_s
            last.clock_error_s = max(0.0, 1.1 * measured_s - (last.confirmed - last.asked))
        else:
            self.subscriptions[-1].messages.append(reply[-1])
            self.cluster.count("redis_messages")

    def _leave(self, link: Link) -> None:
        if link is self._link and not self.is_stopped:
            link.close()
            self._link = None
            self.finished()

    def check(self) -> list[str]:
        for subscriber in self.crowd:
            if (link := subscriber._link) is not None:
                subscriber.subscriptions[-1].is_complete = link.is_open and link.process.runtime.is_alive
        published = {each.argument: each for each in self.history.operations}
        subscriptions = [each for subscriber in self.crowd for each in subscriber.subscriptions]
        wrong = [wrong for each in subscriptions for wrong in _misdelivered(each, published)]
        for one, other in combinations(subscriptions, 2):
            if _overlap(one.messages, other.messages) != _overlap(other.messages, one.messages):
                wrong.append(f"the subscriptions of {one.asked:.3f} and {other.asked:.3f} disagree")
        return [f"redis subscriber: {each}" for each in wrong[:3]]


def _misdelivered(subscription: Subscription, published: dict[str, Operation]) -> Iterator[str]:
    begun, seen = subscription.asked - subscription.clock_error_s, set()
    for message in subscription.messages:
        publish = published[message]
        if message in seen or publish.outcome == "refused":
            yield f"{message} came twice, or although it was refused"
        if publish.outcome == "ok" and publish.returned < begun:
            yield f"{message} came after what began later, at {begun:.3f}"
        seen.add(message)
        begun = max(begun, publish.invoked)
    until = inf if subscription.is_complete else begun
    for message, publish in published.items():
        is_due = (
            publish.outcome == "ok" and subscription.confirmed < publish.invoked and publish.returned < until
        )
        if is_due and message not in seen:
            yield f"the subscription of {subscription.asked:.3f} missed {message}"


def _overlap(messages: list[str], others: list[str]) -> list[str]:
    """From the first to the last message that the others have too."""
    known = set(others)
    places = [place for place, message in enumerate(messages) if message in known]
    return messages[places[0] : places[-1] + 1] if places else []
