"""`kvstored --await-restore`."""

import msgspec
from msgspec.structs import replace

from tests.sim.stages.script import N1, N2, N3, Script


def test_a_new_cluster_is_closed_until_its_restore_ends_and_then_open_for_good() -> None:
    script = Script(edit=lambda config: replace(config, awaits_restore=True))

    def step(name, **fields):
        body, kind = msgspec.msgpack.encode({"step": name, **fields}), "application/msgpack"
        answer = script.ask(N1, "POST", "/v1/restore", body, {"Content-Type": kind, "Accept": kind})
        assert answer.status == 200, answer.body
        return msgspec.msgpack.decode(answer.body)

    def statuses():
        script.kill(N1, N2, N3)
        script.restart(N1, N2, N3)
        script.run(5.0)
        requests = ("PUT", "/v1/kv/a"), ("GET", "/v1/kv/a"), ("GET", "/readyz")
        return {script.ask(node, *each).status for node in (N1, N2, N3) for each in requests}

    script.start()
    assert (statuses(), step("status")) == ({503}, {})
    restore = step("begin", id=b"backup", revision=100)["id"]
    step("keys", id=restore, rows=[[b"a", b"1", None, None, None]])
    assert (statuses(), step("status")) == ({503}, {})
    step("end", id=restore)
    script.split(2)
    assert (statuses(), step("status")) == ({200}, {"state": "open"})
    script.check()
