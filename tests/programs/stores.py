"""The clusters on which etcd's programs run: three nodes of this store, or three members of a real etcd."""

import json
import urllib.request
from contextlib import ExitStack, contextmanager

from chaos.etcd_requests import STORED_PREFIX
from chaos.targets.local import LocalCluster, free_ports
from tests.programs.running import Program, eventually
from tests.support.local_cluster import kvctl

START_S = 120.0
SETTINGS = {"placement": {"moves_max": 0}}
"""The balancer is off, so that a follower stays one until a test kills the leader."""


class Nodes(ExitStack):
    """`addresses` are those of the `port`. They stay the same through `restore_into`."""

    port = "etcd"
    stored_prefix = STORED_PREFIX
    settings = SETTINGS

    def __init__(self, directory):
        super().__init__()
        self._directory = directory
        self.cluster = self._start(self._new_cluster("first", shards=2))
        self._addresses = getattr(self.cluster, self.port)
        self.addresses = list(self._addresses.values())

    @staticmethod
    def answers(address):
        return post(address, "/v3/kv/range", {"key": "AA=="})

    def _new_cluster(self, name, shards):
        return LocalCluster(self._directory / name, 3, shards, self.settings, **{self.port: True})

    def _start(self, cluster):
        self.enter_context(cluster).start()
        cluster.wait_until_served(START_S)
        for address in getattr(cluster, self.port).values():
            eventually(lambda address=address: self.answers(address))
        return cluster

    def follower(self):
        """The address of a node that does not lead the key space's shard."""
        leader = self._leader()
        return next(address for name, address in self._addresses.items() if name != leader)

    def leader(self):
        return self._addresses[self._leader()]

    def kill_leader(self, spared=None):
        """Returns at once, so the next calls meet the election. `spared` is as in `heal`."""
        self.heal(spared)
        self.cluster.kill(self._leader())

    def heal(self, spared=None):
        """Start the dead nodes. If the node with the address `spared` leads, another takes over."""
        self.cluster.complain_about_dead()
        self.cluster.start()
        self.cluster.wait_until_served(START_S)
        others = [name for name, address in self._addresses.items() if address != spared]
        while self._leader() not in others:
            # This fails while the successor is still catching up.
            kvctl(self.cluster, "shard", "transfer", str(self._explain()["shard"]), "--to", others[0])

    @contextmanager
    def frozen(self, address):
        name = next(name for name, own in self._addresses.items() if own == address)
        self.cluster.pause(name)
        yield
        self.cluster.resume(name)

    @contextmanager
    def killed(self):
        for name in self._addresses:
            self.cluster.kill(name)
        yield
        self.heal()

    def split(self):
        """Double the shards, and wait until the key space lies in a child."""
        cluster, parent = self.cluster, self._explain()["shard"]
        cluster.shards *= 2
        self._kvctl("cluster", "set", "--shards", str(cluster.shards))
        cluster.wait_until_served(START_S)
        assert self._explain()["shard"] != parent

    def restore_into(self, shards):
        """Replace the cluster with a new one that has its backup, and its `addresses`."""
        old, backup = self.cluster, str(self._directory / "backup")
        self._kvctl("backup", "create", backup)
        new = self._new_cluster("restored", shards)
        for name, address in getattr(new, self.port).items():
            new.config.write_text(new.config.read_text().replace(address, self._addresses[name]))
        setattr(new, self.port, self._addresses)
        old.close()
        self.cluster = self._start(new)
        self._kvctl("backup", "restore", backup)

    def _kvctl(self, *arguments):
        done = kvctl(self.cluster, *arguments)
        assert done.returncode == 0, done.stderr

    def _leader(self):
        return eventually(lambda: self._explain()["leader"])

    def _explain(self):
        key = urllib.request.quote(self.stored_prefix, safe="")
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
        self.leader()

    def follower(self):
        leader = self.leader()
        return next(address for address in self.addresses if address != leader)

    def kill_leader(self):
        """Waits for the next leader, because etcd loses the writes that it passes on to a dead one."""
        self._members.pop(self.leader()).kill()
        self.leader()

    def frozen(self, address):
        return self._members[address].frozen()

    @contextmanager
    def killed(self):
        for member in self._members.values():
            member.kill()
        yield
        for address, member in self._members.items():
            self._members[address] = self.enter_context(Program(member.process.args))

    def leader(self):
        def leads(address):
            status = post(address, "/v3/maintenance/status", {})
            return status.get("leader") == status["header"]["member_id"]

        return eventually(lambda: next(filter(leads, self._members), None))


def post(address, path, document):
    request = urllib.request.Request(f"http://{address}{path}", json.dumps(document).encode())
    with urllib.request.urlopen(request, timeout=30) as reply:
        return json.load(reply)
