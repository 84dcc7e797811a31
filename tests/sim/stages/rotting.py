"""A scripted cluster on RocksDB, in whose real table files bits flip."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
from msgspec.structs import replace

from chaos.faults.rot import flip
from kvstore import phrases
from kvstore.errors import Corrupt
from kvstore.files import OsFiles
from kvstore.store.engine.rocks import RocksEngines
from kvstore.types import NodeId, ShardId
from tests.sim.stages.script import N1, Script
from tests.sim.world.real_tablets import put_on_rocksdb

COLD = {f"cold{number:03}": f"<{number}>" + "." * 500 for number in range(120)}


class Rotting(Script):
    def flush(self) -> None:
        """Moves all keys into tables, and cuts the logs, so that a new replica needs a snapshot."""
        for process in self.cluster.processes.values():
            for replica in process.replicas():
                replica.core.compact(replica.machine.flush()())
                replica.machine.clear_caches()

    def rot(self, node: NodeId, number: int = 60, shard: int = 0) -> bool:
        """Flips a bit in the head of a cold key, which follows its change record. False if it is in none."""
        for table in sorted(Path(self.replica(node, shard).machine.engine.directory).glob("*.sst")):
            if (offset := table.read_bytes().rfind(b"<%d>" % number)) >= 0:
                flip(table, offset)
                return True
        return False

    def rotten(self) -> list[NodeId]:
        """The nodes with a damaged tablet in service, whatever they know of it."""
        found = set()
        for name, process in self.cluster.processes.items():
            for replica in process.replicas():
                with TemporaryDirectory() as scratch:
                    engines = RocksEngines(OsFiles())
                    try:
                        if not any(
                            engines.link(replica.machine.engine.directory, f"{scratch}/t") for _ in range(3)
                        ):
                            raise Corrupt("it does not open")
                        engines.verify(f"{scratch}/t")
                    except Corrupt:
                        found.add(name)
        return sorted(found)

    def voters(self, shard: int = 0) -> list[str]:
        leader = self.cluster.leader_of(ShardId(shard))
        return [] if leader is None else list(self.replica(leader.name, shard).core.configuration.voters)

    def verify(self, via: NodeId = N1, shard: int = 0) -> dict[str, str]:
        answer = {"run": None, "replicas": None}
        while answer["replicas"] is None:
            body = msgspec.json.encode({"run": answer["run"]})
            answer = msgspec.json.decode(self.ask(via, "POST", f"/v1/shards/{shard}/verify", body).body)
        return {each["node"]: each["state"] for each in answer["replicas"]}

    def trouble(self, node: NodeId, name: str = "damaged_tablets") -> str:
        health = self.process(node).node.health
        troubles, codes = dict(health.troubles()), health.trouble_codes()
        for code, words in (("wrong", phrases.WRONG), ("disputed", phrases.DISPUTED)):
            assert (("state_hash", code) in codes) == (words in troubles.get("state_hash", ""))
        return troubles.get(name, "")

    def close(self) -> None:
        for machine in self.cluster.machines.values():
            machine.on_death()


@contextmanager
def rotting(
    nodes: int = 3, scrub_s: float = 0, seed: int = 2, level: int | None = None, **placement: float
) -> Iterator[Rotting]:
    """Every node has a replica of the one shard, and n1 leads it."""

    def edit(config):
        storage = replace(config.storage, scrub_s=scrub_s)
        return replace(config, storage=storage, placement=replace(config.placement, **placement))

    with (
        TemporaryDirectory() as root,
        closing(Rotting(seed=seed, nodes=nodes, replication=nodes, edit=edit)) as script,
    ):

        def prepare(name, machine):
            put_on_rocksdb(machine, seed, f"{root}/{name}")
            machine.supported = level or machine.supported

        script.cluster.on_new_machine = prepare
        for each in script.cluster.machines.items():
            prepare(*each)
        script.start()
        script.lead(N1)
        puts = [{"op": "put", "key": key, "value": value} for key, value in COLD.items()]
        assert script.ask(N1, "POST", "/v1/batch", msgspec.json.encode({"ops": puts})).status == 200
        script.run(1.0)
        script.flush()
        yield script
        script.check()
        assert not script.exits, script.exits
