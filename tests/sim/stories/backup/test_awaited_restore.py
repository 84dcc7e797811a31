"""When a cluster is closed for a restore: `kvstored --await-restore`, `--once` and `--keep-closed`."""

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.service.backup.restore import _AllShards
from tests.sim.stages import recovering
from tests.sim.stages.script import N1, N2, N3, Script


class Site(Script):
    def __init__(self, awaits_restore, shards=1):
        super().__init__(shards=shards, edit=lambda config: replace(config, awaits_restore=awaits_restore))
        self.start()

    def step(self, name, **fields):
        body, kind = msgspec.msgpack.encode({"step": name, **fields}), "application/msgpack"
        answer = self.ask(N1, "POST", "/v1/restore", body, {"Content-Type": kind, "Accept": kind})
        assert answer.status == 200, answer.body
        return msgspec.msgpack.decode(answer.body)

    def begin(self, backup=b"backup", keys=(b"a",)):
        restore = self.step("begin", id=backup, revision=100)["id"]
        self.step("keys", id=restore, rows=[[key, b"1", None, None, None] for key in keys])
        return restore

    def statuses(self, **settings):
        """The first digits for a write, a read of all shards and the health check, after a restart."""
        self.kill(N1, N2, N3)
        self.cluster.config = replace(self.cluster.config, **settings)
        self.restart(N1, N2, N3)
        self.run(5.0)
        requests = ("POST", "/v1/leases", b'{"ttl": "60s"}'), ("GET", "/v1/kv?prefix=a"), ("GET", "/readyz")
        return {self.ask(node, *each).status // 100 for node in (N1, N2, N3) for each in requests}


def test_a_new_cluster_is_closed_until_its_restore_ends_and_then_open_for_good():
    site = Site(awaits_restore=True)
    assert (site.statuses(), site.step("status")) == ({5}, {})
    restore = site.begin()
    assert (site.statuses(), site.step("status")) == ({5}, {})
    site.step("end", id=restore)
    site.split(2)
    assert (site.statuses(), site.step("status")) == ({2}, {"state": "open"})
    site.check()


def test_the_flag_closes_no_empty_shard_of_a_cluster_that_has_served():
    site = Site(awaits_restore=True, shards=4)
    assert site.statuses(awaits_restore=False) == {2}
    assert site.put(N1, "a", "1").status == 201
    assert site.statuses(awaits_restore=True) == {2}


def test_a_recovery_does_not_forget_the_restore():
    site = Site(awaits_restore=False)
    site.step("end", id=site.begin())
    site.run(0.5)
    recovering.lose(site, N2, N3)
    site.run(15.0)
    recovering.recover(site)
    assert site.step("status") == {"state": "open"}


@pytest.mark.parametrize("tries_again", [True, False])
def test_an_abort_can_keep_every_shard_closed_at_every_moment(tries_again):
    site = Site(awaits_restore=False, shards=2)
    site.begin(keys=[b"%d" % number for number in range(2500)])
    site.run(1.0)

    def is_closed():
        assert all(site.replica(N1, shard).machine.is_closed for shard in (0, 1))

    site.world.after_event = is_closed
    site.step("abort", keep_closed=True)
    site.step("abort", keep_closed=True)
    restore = site.begin(b"another") if tries_again else None
    site.world.after_event = lambda: None
    assert (site.statuses(), site.step("status")) == ({5}, {})
    site.step("end", id=restore) if tries_again else site.step("abort")
    assert site.statuses() == {2}
    assert sum(site.replica(N1, shard).machine.key_count for shard in (0, 1)) == tries_again


def test_a_resumed_restore_opens_no_shard_if_an_abort_that_keeps_them_closed_overtakes_it(monkeypatch):
    site = Site(awaits_restore=False, shards=2)
    restore, read_states = site.begin(keys=()), _AllShards._states

    async def overtaken(shards):
        states = await read_states(shards)
        await shards._keep_closed(0, restore)
        return states

    monkeypatch.setattr(_AllShards, "_states", overtaken)
    with pytest.raises(AssertionError, match="invalid-argument"):
        site.begin()
    site.run(1.0)
    assert site.replica(N1, 1).machine.is_closed
