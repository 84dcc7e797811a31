"""Rolling upgrades during the faults. Some runs begin with the previous release. Its
nodes are upgraded one by one and sometimes rolled back, and finally the cluster's level is raised.

`ReleaseWatch` checks that a node of the old release receives nothing that it could not read.
"""

from random import Random

import msgspec

from kvstore.base.http.messages import Response
from kvstore.base.runtime.protocols import Lane
from kvstore.errors import Unsupported
from kvstore.levels import OLDEST
from kvstore.node.features import SUPPORTED, Features
from kvstore.raft.messages import NORMAL, AppendRequest
from kvstore.types import META_SHARD, NodeId
from kvstore.wire import peer
from tests.sim.faults.drawn import Faults
from tests.sim.runs.aim import Aim
from tests.sim.world.cluster import Process

SHARE = 0.3
"""Share of the runs that have a rolling upgrade."""
STEP_S = 0.5
BACK_SHARE = 0.3
"""Share of the restarts that roll back to the old release."""


class RollingUpgrade:
    def __init__(self, faults: Faults, rng: Random, aim: Aim) -> None:
        self._faults = faults
        self._cluster = faults.cluster
        self._rng = rng
        self.is_on = aim.has("upgrade", by_seed=rng.random() < SHARE)
        self._is_founded = self._upgrades_all = self._is_upgraded = False
        if self.is_on:
            for machine in self._cluster.machines.values():
                machine.supported = OLDEST

    def begin(self, fault_s: float) -> None:
        """Mix the releases during the first half of the faults, then finish the upgrade."""
        if self.is_on:
            self._is_founded = True
            self._cluster.world.after(fault_s / 2, self._upgrade_all)
            self._step()

    def before_start(self, name: NodeId) -> None:
        """Choose the release to start. If the data directory refuses the old one, a later start retries."""
        if self._is_founded:
            goes_back = not self._faults.is_healing and self._rng.random() < BACK_SHARE
            self._cluster.machines[name].supported = OLDEST if goes_back else SUPPORTED

    def _upgrade_all(self) -> None:
        self._upgrades_all = True

    def _step(self) -> None:
        """Restart one node that runs the old release. If none is left, request the new feature level."""
        if self._is_upgraded:
            return
        self._cluster.world.after(STEP_S, self._step)
        processes = sorted(self._cluster.processes.items())
        old = [process for _, process in processes if process.node.features.supported < SUPPORTED]
        if not self._cluster.has_all_leaders():
            return
        if old and (self._upgrades_all or self._rng.random() < BACK_SHARE):
            self._faults.end(self._rng.choice(old), power_loss=False)
        elif self._upgrades_all and processes:
            name = self._rng.choice(processes)[0]
            self._cluster.request(
                name, "POST", "/v1/cluster/upgrade", {"KV-Timeout": "2s"}, b"", self._on_answer
            )

    def _on_answer(self, response: Response | None) -> None:
        if response is not None and response.status == 200:
            self._is_upgraded = True
            self._cluster.states["feature level raised"] += 1

    def check(self) -> list[str]:
        """Check, after healing and a rest, that all nodes are at the new feature level."""
        levels = {name: process.node.features.level for name, process in self._cluster.processes.items()}
        if set(levels.values()) != {SUPPORTED}:
            return [f"feature levels differ or are too low at the end: {levels}"]
        return []


class ReleaseWatch:
    """Appends to `failures` when a node receives something above the feature level that it supports."""

    def __init__(self, failures: list[str]) -> None:
        self._failures = failures

    def watch(self, process: Process) -> None:
        supported = process.node.features.supported
        if supported == SUPPORTED:
            return
        above = Features(supported)
        host = process.node.host
        on_frame, who = host.on_frame, f"{process.name}, of level {supported},"

        def received(source: NodeId, lane: Lane, frame: bytes) -> None:
            for message in peer.decode(frame):
                self._check_message(above, message, f"{who} gets")
            on_frame(source, lane, frame)

        host.on_frame = received  # type: ignore[method-assign]

    def _fail(self, failure: str) -> None:
        if failure not in self._failures:
            self._failures.append(failure)

    def _check_message(self, above: Features, message: peer.PeerMessage, who: str) -> None:
        if type(message) in above.barred_messages:
            self._fail(f"{who} a {type(message).__name__}")
        try:
            if isinstance(message, peer.ForwardWrite):
                above.check_command(message.command, is_meta=message.shard == META_SHARD)
            elif isinstance(message, peer.ForwardRead | peer.ForwardWait):
                above.check_query(msgspec.msgpack.decode(message.query)[0])
            elif isinstance(message, peer.RaftMessages):
                self._check_entries(above, message)
        except Unsupported:
            self._fail(f"{who} a {type(message).__name__} with what it does not know")

    def _check_entries(self, above: Features, envelope: peer.RaftMessages) -> None:
        is_meta = envelope.shard == META_SHARD
        if not above.barred_ops and not is_meta:
            return
        for message in envelope.messages:
            for entry in message.entries if isinstance(message, AppendRequest) else ():
                if entry.kind == NORMAL:
                    for command in msgspec.msgpack.decode(entry.payload)[1:]:
                        above.check_command(msgspec.msgpack.encode(command), is_meta=is_meta)
