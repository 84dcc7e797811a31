"""The cluster as the parts of a run use it. Calls that wait are for the threads of `world/threads.py`."""

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from kvstore.base.http.messages import Response
from kvstore.node.replication.replica import Replica
from kvstore.types import NodeId, ShardId, node_of
from tests.sim.world.bad_blocks import mark_of
from tests.sim.world.cluster import SimCluster
from tests.sim.world.kvctl import Kvctl, endpoints, exchange
from tests.sim.world.redis_link import ErrorReply, Link
from tests.sim.world.shape import Shape
from tests.sim.world.threads import Event, Future, Program

ANSWER_S = 3.0


class Site:
    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.cluster, self.world, self.rng = cluster, cluster.world, rng
        self.clusters = [cluster]
        """Also the standby, and those that backups are restored into."""
        self.is_standby = False
        """Whether Redis' commands ask for stale data."""
        self.standby: Site | None = None
        self.standby_shape = Shape.plain(1)
        self.around_switchover: Callable[[], AbstractContextManager[None]] = nullcontext
        self.program = Program(self.world)
        self.cleanup = ExitStack()
        self.cleanup.callback(self.program.kill)
        self.healing = Event()
        self.asked = Counter[str]()
        """The requests so far, by target."""

    def goes_on(self, seconds: float) -> bool:
        """Waits, but returns False as soon as the healing begins."""
        return not self.healing.wait(seconds)

    def wait_for(self, is_done: Callable[[], object]) -> bool:
        """False if the healing comes first."""
        while not is_done() and self.goes_on(0.2):
            pass
        return not self.healing.is_set()

    def ask(self, method: str, target: str, content: object = b"", via: str = "") -> Response | None:
        """One request, by default to any running node. None unless it succeeds."""
        response = self.response_to(method, target, content, via)
        return response if response is not None and response.status < 300 else None

    def response_to(self, method: str, target: str, content: object = b"", via: str = "") -> Response | None:
        """Like `ask`, but returns errors too."""
        self.asked[target] += 1
        answer = Future()
        headers = {"Content-Type": "application/json", "KV-Timeout": f"{ANSWER_S:.0f}s"}
        body = content if isinstance(content, bytes) else msgspec.json.encode(content)
        self.cluster.request(NodeId(via or self.some_node()), method, target, headers, body, answer.settle)
        response = answer.result() if answer.ended.wait(ANSWER_S + 0.2) else None
        if response is None or response.status < 300:
            return response
        assert response.status not in (405, 415, 500), f"{method} {target}: {response.body}"
        self.world.note(f"{method} {target}: {response.body}")
        return response

    def json(self, method: str, target: str, content: object = b"") -> dict[str, Any]:
        """Empty unless the request succeeds."""
        response = self.ask(method, target, content)
        return msgspec.json.decode(response.body) if response else {}

    def redis(self, rng: Random, *words: Any) -> Any:
        """One command to any running node. None unless it succeeds."""
        if (process := self.cluster.processes.get(self.some_node())) is None:
            return None
        answer, replies = Future(), []
        pipeline = [["CLIENT", "SETNAME", "stale-reads"], words] if self.is_standby else [words]

        def on_reply(reply: Any) -> None:
            replies.append(reply)
            if len(replies) == len(pipeline):
                answer.settle(reply)

        link = Link(process, rng, on_reply)
        link.send(*pipeline)
        reply = answer.result() if answer.ended.wait(ANSWER_S) else None
        link.close()
        return None if isinstance(reply, ErrorReply) else reply

    def kvctl(self, *arguments: object) -> Kvctl:
        link = partial(exchange, self.clusters)
        run = Kvctl(self.world, link, *arguments, "--endpoints", endpoints(self.cluster))
        self.cleanup.callback(run.kill)
        return run

    def restart(self, name: NodeId) -> None:
        self.cluster.kill(name, power_loss=False)
        self.cluster.start(name)

    def beside(self, cluster: SimCluster) -> Site:
        other = Site(cluster, self.rng)
        self.cleanup.enter_context(other.cleanup)
        return other

    def directory(self) -> Path:
        return Path(self.cleanup.enter_context(TemporaryDirectory(prefix="sim-")))

    # ---- looking inside --------------------------------------------------------------------------

    def some_node(self) -> NodeId:
        return self.rng.choice(sorted(self.cluster.processes or self.cluster.machines))

    def replicas(self, shard: ShardId | None = None) -> list[Replica]:
        """Those in service."""
        found = (each for process in self.cluster.processes.values() for each in process.replicas())
        return [each for each in found if shard in (None, each.shard)]

    def leaders(self) -> list[Replica]:
        return [each for each in self.replicas() if each.led_term is not None]

    def newcomers(self) -> list[bool]:
        """For each learner, whether it rebuilds a voter of its own node."""
        configurations = (each.core.configuration for each in self.leaders())
        return [node_of(new) in map(node_of, each.voters) for each in configurations for new in each.learners]

    def marks(self, key: str) -> set[bytes]:
        return {mark_of(each, key) for each in self.replicas(self.cluster.shard_of(key))}

    def is_resizing(self) -> bool:
        return any(
            len(each.core.configuration.voters)
            != self.cluster.processes[node_of(each.me)].node.cluster_map.settings.replication
            for each in self.leaders()
        )

    def levels(self) -> set[int]:
        return {each.node.features.level for each in self.cluster.processes.values()}
