"""Conditions that last: for much of a run, or until its end."""

from contextlib import ExitStack, suppress
from unittest.mock import patch

from kvstore.base.runtime.promises import spawn
from kvstore.errors import DiskFull
from kvstore.node.replication import unapplied
from kvstore.node.replication.replica import Replica
from kvstore.types import NodeId, node_of
from tests.sim.faults.lasting import BrokenPair, SlowDisk
from tests.sim.runs.together.harm import COLD, FRESH_S
from tests.sim.runs.together.part import Part
from tests.sim.world import slow_apply
from tests.sim.world.bad_blocks import DAMAGED, RIGHT, WRONG, mark_of
from tests.sim.world.cold_disk import ColdDisk

FREE_BYTES_MIN = 16 << 20
FULL_BYTES, CRAMPED_BYTES = 8 << 20, 48 << 20
"""The sizes of a disk that counts as full, and of one that takes writes but no snapshot."""


class Condition(Part):
    share = 0.35
    begins = (0.0, 0.0, 0.25, 0.4)

    def _last_a_while(
        self, what: str, *remote: NodeId, lasts_s: tuple[float, ...] = (10.0, 20.0, 3600.0, 3600.0)
    ) -> None:
        self.harm.blow(what)
        self.harm.remote.update(remote)
        self.harm.condition_count += 1
        self.is_busy = True
        self.site.goes_on(self.rng.choice(lasts_s))
        self.is_busy = False
        self.harm.condition_count -= 1
        self.world.after(FRESH_S, self.harm.remote.subtract, remote)
        self.world.note(f"no longer: {what}")

    def _fall_behind(self, name: NodeId) -> None:
        self.cluster.kill(name, power_loss=self.rng.random() < 0.5)
        self._last_a_while(f"{name} falls behind", lasts_s=(2.0,))
        for _ in range(3):
            if self.cluster.processes and self.site.goes_on(0.1):
                key = self.cluster.key_in(self.cluster.shard_of(COLD[0]), "probe")
                self.site.ask("PUT", f"/v1/kv/{key}")
        for replica in self.site.replicas():
            with suppress(DiskFull):
                replica.core.compact(replica.machine.flush()())
        self.cluster.start(name)


class Down(Condition):
    def run(self) -> None:
        if names := [name for name in self._victims() if name in self.cluster.processes]:
            for name in names:
                self.cluster.kill(name, power_loss=self.rng.random() < 0.5)
            self._last_a_while(f"down: {', '.join(names)}")
            for name in names:
                self.cluster.start(name)

    def _victims(self) -> list[NodeId]:
        return [self.site.some_node()]


class DomainDown(Down):
    """A whole zone or host."""

    share = 0.25

    def _victims(self) -> list[NodeId]:
        return self.cluster.some_domain(self.rng)


class Behind(Condition):
    """Nodes restart in turn, and find the logs cut, so that they need snapshots."""

    share = 0.3
    begins = (0.05, 0.25, 0.4)

    def run(self) -> None:
        for _ in range(self.rng.choice((1, 2, 3, 4))):
            if len(self.cluster.processes) > 1:
                self._fall_behind(self.site.some_node())
            if not self.site.goes_on(self.rng.uniform(1, 8)):
                return


class Stranded(Down):
    """Once a replica is known to be wrong, a voter falls behind, and returns just as the others go down. Then
    only the wrong replica can lead, and it must give no snapshot."""

    share = 0.15
    begins = Behind.begins

    def _victims(self) -> list[NodeId]:
        if not self.site.wait_for(lambda: any(each.is_wrong for each in self.site.replicas())):
            return []
        for wrong in (each for each in self.site.replicas() if each.is_wrong):
            others = [node_of(each) for each in wrong.core.configuration.voters if each != wrong.me]
            if others and others[0] in self.cluster.processes:
                self._fall_behind(others[0])
                return others[1:]
        return []


class Full(Condition):
    def run(self) -> None:
        name = self.site.some_node()
        files = self.cluster.machines[name].files
        files.capacity_bytes = self.rng.choice((FULL_BYTES, FULL_BYTES, CRAMPED_BYTES))
        self.harm.cramped_at[name] = self.world.now
        self._last_a_while(f"the disk of {name} has {files.capacity_bytes >> 20} MiB")
        files.capacity_bytes = None
        del self.harm.cramped_at[name]


class Slow(Condition):
    def run(self) -> None:
        name = self.site.some_node()
        spawn(SlowDisk(self.cluster, self.rng, name).run())
        self._last_a_while(f"the disk of {name} is slow", name)
        self.cluster.machines[name].disk.recover()


class Stalled(Condition):
    """Again and again, the tablets of a node's followers take no writes, until they refuse entries."""

    share = 0.2

    def run(self) -> None:
        name = self.site.some_node()
        while self.site.goes_on(self.rng.uniform(0.5, 6)):
            with ExitStack() as stall:
                stall.enter_context(patch.object(unapplied, "BYTES_MAX", self.rng.choice((200, 2_000))))
                for each in self.site.replicas():
                    if node_of(each.me) == name and each.led_term is None:
                        stall.enter_context(patch.object(each.machine.engine, "is_stalled", lambda: True))
                self._last_a_while(f"the followers on {name} are stalled", name, lasts_s=(1.0, 4.0))


class SlowApply(Condition):
    """Again and again, a node applies slowly, whether it leads or follows."""

    share = 0.2

    def run(self) -> None:
        name = self.site.some_node()
        while self.site.goes_on(self.rng.uniform(0.5, 6)):
            if process := self.cluster.processes.get(name):
                slow_apply.slow_down(process, self.rng.choice((300, 3_000)))
                self._last_a_while(f"{name} applies slowly", name, lasts_s=(2.0, 8.0))
                slow_apply.recover(process)


class ColdReads(Condition):
    """Again and again, the caches of a node are empty, and its disk's reads are slow."""

    share = 0.3

    def run(self) -> None:
        name = self.site.some_node()
        while self.site.goes_on(self.rng.uniform(0.1, 2)):
            if process := self.cluster.processes.get(name):
                disk = ColdDisk(process)
                self._last_a_while(f"{name} reads slowly", name, lasts_s=(0.5, 3.0))
                disk.end()
                self.cluster.states["a thread has read ahead"] += disk.in_threads


class BrokenLink(Condition):
    def run(self) -> None:
        if len(self.cluster.machines) == 1:
            return
        fault = BrokenPair(self.cluster, self.rng, self.site.some_node())
        spawn(fault.run())
        self.harm.link_broke_at = self.world.now
        self._last_a_while(f"a link of {fault.sick} is broken", fault.sick)
        self.cluster.network.reconnect()
        fault.end()


class Flaw(Condition):
    share = 0.5
    mark: bytes

    def is_active(self) -> bool:
        return self.harm.has(self.mark)

    def _plant(self, key: str) -> None:
        if self.site.wait_for(lambda: self._victims(key)):
            self._plant_now(key)

    def _plant_now(self, key: str) -> None:
        if victims := self._victims(key):
            leaders = [each for each in victims if each.led_term is not None]
            cramped = [each for each in victims if node_of(each.me) in self.harm.cramped_at]
            self.harm.plant(self.rng.choice(victims + leaders + 3 * cramped), key, self.mark)

    def _victims(self, key: str) -> list[Replica]:
        """A replica being copied for a split is spared: `checks/children.py` would blame the copy."""
        return [
            each
            for each in self.site.replicas(self.cluster.shard_of(key))
            if mark_of(each, key) == RIGHT
            and not each.machine.is_paused
            and each.shard not in self.cluster.processes[node_of(each.me)].node.replicas.splits.copies
        ]


class DamagedBlock(Flaw):
    """No client reads it. Sometimes two replicas have it."""

    mark = DAMAGED

    def run(self) -> None:
        key = self.rng.choice(COLD[1:])
        for _ in range(self.rng.choice((1, 1, 1, 2))):
            self._plant(key)


class WrongValue(Flaw):
    """At some moment, or just before a tablet is copied."""

    mark = WRONG

    def _ambush(self) -> None:
        self._plant_now(COLD[0])
        if self.is_active():
            self.cluster.count("a wrong value just before a copy")
            self.harm.before_copy = None

    def run(self) -> None:
        self.harm.before_copy = self._ambush
        until = self.world.now + self.rng.choice(
            (0, self.rng.uniform(0, 20), 20) if self.harm.expects_copies else (0,)
        )
        self.site.wait_for(lambda: self.harm.before_copy is None or self.world.now >= until)
        if self.harm.before_copy is not None:
            self.harm.before_copy = None
            self._plant(COLD[0])
        while self.site.goes_on(0.5):
            began_at, name = self.world.now, self.site.some_node()
            query = self.rng.choice(("", "?consistency=lease", "?consistency=stale"))
            if answer := self.site.ask("GET", f"/v1/kv/{COLD[0]}{query}", via=name):
                self.harm.on_read(f"a read at {name}", COLD[0], answer.body, began_at)
