"""A cluster whose nodes are called through their etcd ports."""

from kvstore.ports.etcd.api.methods import METHODS
from kvstore.ports.etcd.dispatch import EtcdPort
from tests.sim.stages.script import N1, N2, N3, Script
from tests.support.etcd_calls import LocalCall, result_of


class Stage(Script):
    """n1 leads, and the key `a` exists."""

    def __init__(self, voters: int = 3) -> None:
        super().__init__(nodes=voters, replication=voters)
        self.start()
        self.lead(N1, 0)
        self.run(1.5)
        self.ports = {name: EtcdPort(self.process(name).etcd.service) for name in (N1, N2, N3)}
        for name in self.ports:
            self.call(name, "Put")
        self.run(0.5)

    def begin(self, node, name, **fields) -> LocalCall:
        request = METHODS[name].request(**fields if name == "Txn" else {"key": b"a", **fields})
        return LocalCall(self.ports[node], name, request)

    def call(self, node, name, **fields):
        return result_of(self, self.begin(node, name, **fields))

    def is_forwarded(self, value: bytes) -> bool:
        """Writes a value, and returns whether n2 shows it without having applied it."""
        revision = self.call(N1, "Put", value=value).header.revision
        self.run(0.01)
        assert self.call(N2, "Range").kvs[0].value == value
        return self.replica(N2).machine.revision < revision
