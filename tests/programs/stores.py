"""The clusters on which etcd's programs run: three nodes of this store, or three members of a real etcd."""

import json
import urllib.request
from contextlib import ExitStack

from chaos.etcd_requests import STORED_PREFIX
from chaos.targets.local import LocalCluster, free_ports
from tests.programs.running import Program, eventually
from tests.support.local_cluster import kvctl

START_S = 120.0
SETTINGS = {"placement": {"moves_max": 0}}
"""The balancer is off, so that a follower stays one until a test kills the leader."""


class Nodes(ExitStack):
    """`addresses` are those of the etcd ports. They stay the same through `restore_into`."""

    def __init__(self, directory):
        super().__init__()
        self._directory = directory
        self.cluster = self._start(LocalCluster(directory / "first", shards=2, settings=SETTINGS, etcd=True))
        self.addresses = list(self.cluster.etcd.values())

    def _start(self, cluster):
        self.enter_context(cluster).start()
        cluster.wait_until_served(START_S)
        for address in cluster.etcd.values():
            eventually(lambda address=address: post(address, "/v3/kv/range", {"key": "AA=="}))
        return cluster

    def follower(self):
        """The address of a node that does not lead the key space's shard."""
        leader = self._leader()
        return next(address for name, address in self.cluster.etcd.items() if name != leader)

    def kill_leader(self):
        """Returns at once, so the next calls meet the election."""
        self.heal()
        self.cluster.kill(self._leader())

    def heal(self):
        self.cluster.complain_about_dead()
        self.cluster.start()
        self.cluster.wait_until_served(START_S)

    def split(self):
        """Double the shards, and wait until the key space lies in a child."""
        cluster, parent = self.cluster, self._explain()["shard"]
        cluster.shards *= 2
        self._kvctl("cluster", "set", "--shards", str(cluster.shards))
        cluster.wait_until_served(START_S)
        assert self._explain()["shard"] != parent

    def restore_into(self, shards):
        """Replace the cluster with a new one that has its backup, and its etcd addresses."""
        old, backup = self.cluster, str(self._directory / "backup")
        self._kvctl("backup", "create", backup)
        new = LocalCluster(self._directory / "restored", shards=shards, etcd=True)
        for name, address in old.etcd.items():
            new.config.write_text(new.config.read_text().replace(new.etcd[name], address))
        new.etcd = old.etcd
        old.close()
        self.cluster = self._start(new)
        self._kvctl("backup", "restore", backup)

    def _kvctl(self, *arguments):
        done = kvctl(self.cluster, *arguments)
        assert done.returncode == 0, done.stderr

    def _leader(self):
        return eventually(lambda: self._explain()["leader"])

    def _explain(self):
        key = urllib.request.quote(STORED_PREFIX, safe="")
        return self.cluster.get(self.cluster.running()[0], f"/v1/keys/{key}/explain")


class RealEtcd(ExitStack):
    """The `etcd` on the PATH. A test that fails here too is itself wrong."""

    def __init__(self, directory):
        super().__init__()
        addresses = [f"127.0.0.1:{port}" for port in free_ports(6)]
        self.addresses, peers = addresses[:3], addresses[3:]
        seeds = ",".join(f"e{number}=http://{peer}" for number, peer in enumerate(peers))
        self._members = {}
        for number, (client, peer) in enumerate(zip(self.addresses, peers, strict=True)):
            command = [
                "etcd", f"--name=e{number}", f"--data-dir={directory}/e{number}",
                f"--listen-client-urls=http://{client}", f"--advertise-client-urls=http://{client}",
                f"--listen-peer-urls=http://{peer}", f"--initial-advertise-peer-urls=http://{peer}",
                f"--initial-cluster={seeds}",
            ]  # fmt: skip
            self._members[client] = self.enter_context(Program(command, log=directory / f"e{number}.log"))
        self._leader()

    def follower(self):
        leader = self._leader()
        return next(address for address in self.addresses if address != leader)

    def kill_leader(self):
        """Waits for the next leader, because etcd loses the writes that it passes on to a dead one."""
        self._members.pop(self._leader()).kill()
        self._leader()

    def _leader(self):
        def leads(address):
            status = post(address, "/v3/maintenance/status", {})
            return status.get("leader") == status["header"]["member_id"]

        return eventually(lambda: next(filter(leads, self._members), None))


def post(address, path, document):
    request = urllib.request.Request(f"http://{address}{path}", json.dumps(document).encode())
    with urllib.request.urlopen(request, timeout=30) as reply:
        return json.load(reply)
