"""Connections to the Redis ports of a `RedisScript`, which a story drives one command at a time."""

from random import Random
from typing import Any

from kvstore.types import NodeId
from tests.sim.stages.redis_stages import RedisScript
from tests.sim.world.redis_link import Link


class Client:
    def __init__(self, script: RedisScript, name: NodeId) -> None:
        self._script = script
        self.received: list[Any] = []
        self.link = Link(script.process(name), Random(1), self.received.append)

    def __call__(self, *words: object) -> Any:
        """Sends a command, as words or as one text with spaces. Returns the next thing that arrives."""
        self.link.send(str(words[0]).split() if len(words) == 1 else words)
        self._script.run_until(lambda: bool(self.received), 20.0, "the command is answered")
        return self.received.pop(0)

    def messages(self, wait_s: float = 0.5) -> list[str]:
        """The channel and the payload of each message since the last call."""
        self._script.run(wait_s)
        found = [" ".join(message[-2:]) for message in self.received]
        self.received.clear()
        return found


def subscriber(script: RedisScript, name: NodeId, command: str) -> Client:
    client = Client(script, name)
    assert client(command)[:2] == [command.split()[0].lower(), command.split()[1]]
    return client
