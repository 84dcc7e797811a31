"""A scripted cluster whose nodes take Redis commands, without the port in front of the service."""

from collections.abc import Callable
from typing import Any

import msgspec

from kvstore.node.features import SUPPORTED
from kvstore.ports.redis.resp.connection import CommandContext
from kvstore.ports.redis.service.wire import Multi, Pipeline, Watch
from kvstore.rules.access.caller import UNRESTRICTED
from kvstore.store.redis.space import prefix_of
from kvstore.types import NodeId
from kvstore.wire import peer
from tests.sim.stages.script import N1, Script

OK = b"+OK\r\n"
NIL = b"$-1\r\n"
NO_ARRAY = b"*-1\r\n"

type Step = str | list[bytes] | Multi


def words(step: Step) -> Any:
    return step.encode().split() if isinstance(step, str) else step


def multi(*commands: str, **watches: int) -> Multi:
    return Multi(list(map(words, commands)), [Watch(key.encode(), at) for key, at in watches.items()])


def bulk(text: str) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(text), text.encode())


def popped(key: str, element: str) -> bytes:
    return b"*2\r\n" + bulk(key) + bulk(element)


class Sent:
    """Steps under way at one node. Like a connection, it sends those again that got no reply."""

    def __init__(self, script: Script, name: NodeId, steps: list[Any], database: int) -> None:
        self._process = script.process(name)
        self._steps, self._database = steps, database
        self.replies: list[bytes] = []
        self.batch_count = 0
        self._send()

    @property
    def is_done(self) -> bool:
        return len(self.replies) == len(self._steps)

    def _send(self) -> None:
        self.batch_count += 1
        batch = Pipeline(self._database, 2, self._steps[len(self.replies) :])
        self.end_wait = self._process.redis.service.run(context_of(self._process), batch, self._on_replies)

    def _on_replies(self, replies: list[bytes]) -> None:
        assert replies
        self.replies += replies
        if not self.is_done:
            self._send()


def context_of(process: Any) -> Any:
    now = process.runtime.now()
    return CommandContext(UNRESTRICTED, (None, "", ""), now, now + process.node.config.timeouts.request_s)


class RedisScript(Script):
    """N1 leads shard 0. `sections` replace settings, like `redis={"reply_bytes_max": 2048}`. With
    `has_ports`, the nodes have Redis addresses, as Sentinel needs."""

    def __init__(
        self,
        *,
        nodes: int = 3,
        shards: int = 1,
        seed: int = 2,
        has_ports: bool = False,
        level: int = SUPPORTED,
        **sections: dict[str, Any],
    ) -> None:
        def edit(config: Any) -> Any:
            replace = msgspec.structs.replace
            changed = {name: replace(getattr(config, name), **values) for name, values in sections.items()}
            if has_ports:
                changed["nodes"] = tuple(replace(each, resp=f"{each.id}:6379") for each in config.nodes)
            return replace(config, has_script_ms_max="script_ms_max" in sections.get("redis", ()), **changed)

        super().__init__(nodes=nodes, shards=shards, seed=seed, edit=edit, level=level)
        self.start()
        self.run(1.5)
        if 0 in self.process(N1).node.host.replicas:
            self.lead(N1)

    def begin(self, name: NodeId, *steps: Step, database: int = 0) -> Sent:
        return Sent(self, name, list(map(words, steps)), database)

    def replies(self, sent: Sent, limit_s: float = 20.0) -> list[bytes]:
        self.run_until(lambda: sent.is_done, limit_s, "the commands are answered")
        return sent.replies

    def say(self, name: NodeId, step: Step, database: int = 0) -> bytes:
        return self.replies(self.begin(name, step, database=database))[0]

    def block(self, name: NodeId, step: Step) -> Sent:
        sent = self.begin(name, step)
        self.run(0.05)
        assert not sent.is_done, sent.replies
        return sent

    def watch(self, name: NodeId, key: bytes = b"w", database: int = 0) -> int:
        found: list[int] = []
        process = self.process(name)
        process.redis.service.revision(
            context_of(process), database, lambda revision, _: found.append(revision), [key]
        )
        self.run_until(lambda: bool(found), 6.0, "WATCH is answered")
        return found[0]

    def machine(self) -> Any:
        """That of the leader of database 0."""
        shard = self.cluster.shard_map.shard_of(prefix_of(0))
        self.run_until(lambda: self.leader(shard) is not None, 15.0, "a leader")
        return self.replica(self.leader(shard) or N1, shard).machine

    def kinds(self) -> bytes:
        """The first byte of each record of database 0."""
        start = b"h" + prefix_of(0)
        return bytes(key[len(start)] for key, _ in self.machine().engine.scan(start, start + b"\xff"))

    def hold(self, is_held: Callable[[NodeId, NodeId, peer.PeerMessage], bool]) -> list[peer.PeerMessage]:
        """Takes messages off the network until `mend`, into the returned list."""
        held: list[peer.PeerMessage] = []

        def sift(source: NodeId, target: NodeId, message: peer.PeerMessage) -> peer.PeerMessage | None:
            if not is_held(source, target, message):
                return message
            held.append(message)
            return None

        self.network.sift = sift
        return held

    def freeze(self, name: NodeId, seconds: float) -> None:
        self.process(name).runtime.paused_until = self.cluster.world.now + seconds

    def hold_all(self, kind: type) -> list[peer.PeerMessage]:
        return self.hold(lambda _source, _target, message: isinstance(message, kind))
