"""Work in the background. Each part gives the cluster a reason for it, and sees when it happens."""

from kvstore.cli import exit_codes
from kvstore.store.kv.ops import EXPIRE, EXPIRE_UNTIL
from kvstore.types import node_of
from tests.sim.clients.backup_clients import SHORT_PIN_MS
from tests.sim.runs.copies.scenario import found, stop
from tests.sim.runs.together.harm import COLD, CONVERSIONS, NEWS_S, NoHarm
from tests.sim.runs.together.part import Part
from tests.sim.runs.together.site import Site
from tests.sim.world.kvctl import Kvctl, endpoints
from tests.sim.world.shape import Shape
from tests.sim.world.threads import sleep

LARGE_BYTES = 400
MANY_KEYS = 48
UPGRADE = "/v1/cluster/upgrade"
VERIFY_S = 15.0


class Scrub(Part):
    """`kvctl cluster verify`. In some seeds the nodes also scrub by themselves."""

    share = 0.6

    def run(self) -> None:
        verify(self.site, self.harm)
        while self.site.goes_on(self.rng.uniform(3, 15)):
            verify(self.site, self.harm)

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("scrubs", 0))


def verify(site: Site, harm: NoHarm) -> None:
    for shard in site.cluster.shard_map.shards:
        answer, began_at = {"run": None, "replicas": None}, site.world.now
        while answer and not answer["replicas"] and site.world.now < began_at + VERIFY_S:
            answer = site.json("POST", f"/v1/shards/{shard}/verify", {"run": answer["run"]})
        if rows := answer.get("replicas"):
            harm.on_verified(shard, {each["node"]: each["state"] for each in rows}, began_at)


class PeriodicComparison(Part):
    """The nodes compare their replicas periodically, so the mending does without `kvctl cluster verify`."""

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("unasked comparisons", 0))


class Repair(Part):
    """It follows from the flaws."""

    def is_active(self) -> bool:
        return any(self.site.newcomers())


class Conversion(Part):
    """A shard's first large value starts one, or its growth. So do a split and a higher level."""

    def run(self) -> None:
        value, count = self.rng.choice((("x" * 2 * LARGE_BYTES, 1), ("x", MANY_KEYS)))
        for shard in self.cluster.shard_map.shards:
            keys = (self.cluster.key_in(shard, f"more{number}-") for number in range(count))
            self.site.ask(
                "POST", "/v1/batch", {"ops": [{"op": "put", "key": key, "value": value} for key in keys]}
            )

    def is_active(self) -> bool:
        return self._has_changed(sum(self.harm.proposed[each] for each in CONVERSIONS))

    def finish(self) -> None:
        while any(each.node.disk.layouts.conversions for each in self.cluster.processes.values()):
            sleep(0.5)
        self.is_active()
        for name in self.cluster.node_ids():
            self.site.restart(name)
        while not self.cluster.has_all_leaders():
            sleep(0.5)
        sleep(1.5)
        if self.is_active():
            self.harm.fail("a restart starts a conversion")


class Compaction(Part):
    def run(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 8)):
            self.site.ask("POST", "/v1/cluster/reclaim")

    def is_active(self) -> bool:
        return self._has_changed(max([self._last, *(each.machine.compacted for each in self.site.leaders())]))


class Expiry(Part):
    begins = (0.1,)
    _count = 0

    def run(self) -> None:
        while self.site.goes_on(self.rng.uniform(0, 2)):
            self.site.ask("PUT", f"/v1/kv/brief{self._count}?ttl={self.rng.choice((1, 3))}")
            self._count += 1

    def is_active(self) -> bool:
        return self._has_changed(self.harm.proposed[EXPIRE] + self.harm.proposed[EXPIRE_UNTIL])

    def finish(self) -> None:
        if left := self.site.json("GET", "/v1/kv?prefix=brief")["items"]:
            self.harm.fail(f"{left[0]['key']} never expires")


class Move(Part):
    def run(self) -> None:
        while True:
            shard = self.rng.choice(self.cluster.shard_map.shards)
            holders = [*map(node_of, self.harm.voters.get(shard, ()))]
            if holders and (others := sorted(self.cluster.machines.keys() - holders)):
                move = {"from": self.rng.choice(holders), "to": self.rng.choice(others)}
                self.world.note(f"shard {shard} is to move {move}")
                self.site.ask("POST", f"/v1/shards/{shard}/move", move)
            if not self.site.goes_on(self.rng.uniform(4, 15)):
                return

    def is_active(self) -> bool:
        return not all(self.site.newcomers())


class Resize(Part):
    share = 0.4

    def _set(self, **change: object) -> None:
        while not self.site.ask("PATCH", "/v1/cluster", change) and self.site.goes_on(1.0):
            pass
        self.world.note(f"cluster set {change}")


class Split(Resize):
    def run(self) -> None:
        self._set(shards=2 * self.cluster.config.shards)

    def is_active(self) -> bool:
        is_copying = any(each.node.replicas.splits.copies for each in self.cluster.processes.values())
        return is_copying or any(each.machine.seal for each in self.site.leaders())


class Replication(Resize):
    def run(self) -> None:
        before, node_count = self.cluster.config.replication, len(self.cluster.machines)
        if others := [each for each in (1, 3, 3, 5, 5) if before != each <= node_count]:
            self._set(replication=self.rng.choice(others), force=True)
            if self.site.goes_on(self.rng.uniform(5, 20)):
                self._set(replication=before, force=before == 1)

    def is_active(self) -> bool:
        return self.site.is_resizing()


class Level(Part):
    """The cluster was founded by the previous release."""

    share = 0.35

    def run(self) -> None:
        # It takes only a moment, so it may wait for a change of voters to meet.
        until = self.world.now + self.rng.choice((0.0, 8.0))
        self.site.wait_for(
            lambda: self.world.now >= until or self.site.newcomers() or self.site.is_resizing()
        )
        while not self.site.ask("POST", UPGRADE) and self.site.goes_on(1.0):
            pass

    def is_active(self) -> bool:
        return self._has_changed(self.site.asked[UPGRADE]) or len(self.site.levels()) > 1


class Copying(Part):
    """The real kvctl. `--copies` compares all kinds of data, and this only the cold keys."""

    share = 0.3
    _command: Kvctl | None = None

    def is_active(self) -> bool:
        return self._command is not None and not self._command.is_killed

    def _found(self, shape: Shape | None = None) -> Site:
        return self.site.beside(
            found(self.site.clusters, self.rng, shape or Shape.plain(1), 1, self.harm.fail)
        )

    def _check_exit(self, command: Kvctl, *allowed: int) -> None:
        if command.exit_code not in (exit_codes.OK, *allowed):
            self.harm.fail(f"kvctl exits with {command.exit_code}: {command.said[-1]}")

    def _compare(self, name: str, copy: Site, began_at: float) -> None:
        for key in COLD:
            answer = copy.ask("GET", f"/v1/kv/{key}")
            self.harm.on_read(name, key, answer.body if answer else b"", began_at)


class Backup(Copying):
    _newest = None

    def run(self) -> None:
        while True:
            directory, began_at = self.site.directory() / "backup", self.world.now
            self._command = command = self.site.kvctl("backup", "create", directory)
            self.cluster.count("backups")
            if self.site.wait_for(command.ended.is_set) and not command.exit_code:
                self._newest = directory, began_at
            command.kill()
            # The simulator's pins are shorter than one of kvctl's retried calls.
            may_be_unpinned = self.world.now - began_at > SHORT_PIN_MS / 1000
            if command.exit_code and may_be_unpinned and "is compacted" in command.said[-1]:
                self.cluster.count("excused: a backup outlasts its shortened pin")
            else:
                self._check_exit(command, exit_codes.UNAVAILABLE)
            if not self.site.goes_on(self.rng.uniform(1, 10)):
                return

    def is_active(self) -> bool:
        return self._has_changed(self.cluster.counts.get("backups", 0)) or super().is_active()

    def finish(self) -> None:
        if self._newest:
            (directory, began_at), copy = self._newest, self._found()
            restore = copy.kvctl("backup", "restore", directory)
            restore.ended.wait()
            self._check_exit(restore)
            self._compare("the backup", copy, began_at)
            stop(copy.cluster)


class Mirror(Copying):
    """Ends with a switchover, at which the standby may be full."""

    def run(self) -> None:
        self._standby, self._began_at = self._found(self.site.standby_shape), self.world.now
        self.site.standby = self._standby
        while self.site.goes_on(0.5):
            self._start()
            self.site.wait_for(self._command.ended.is_set)
            self._command.kill()
            self._check_exit(self._command, exit_codes.UNAVAILABLE)

    def _start(self) -> None:
        self._command = self.site.kvctl("mirror", "--recopy", "--to", endpoints(self._standby.cluster))

    def finish(self) -> None:
        standby, is_full = self._standby, self.rng.random() < 0.5
        self._start()
        sleep(NEWS_S)
        if is_full:
            for machine in standby.cluster.machines.values():
                machine.files.capacity_bytes = standby.cluster.config.storage.free_bytes_min
            sleep(NEWS_S)
        with self.site.around_switchover():
            switch = self.site.kvctl(
                "cluster", "switchover", "--wait=10s", "--to", endpoints(standby.cluster)
            )
            switch.ended.wait()
        if sum(bool(each.ask("PUT", "/v1/kv/switched")) for each in (self.site, standby)) != 1:
            self.harm.fail(f"after a switchover, not exactly one site takes writes: {switch.said[-1]}")
        if not is_full:
            self._check_exit(switch)
            self._compare("the standby", standby, self._began_at)
