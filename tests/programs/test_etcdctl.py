"""Debian's etcdctl."""

import re
import subprocess

import pytest

from tests.programs.clients import Etcdctl
from tests.programs.running import Failed, eventually


def test_etcdctl_does_its_daily_work(store):
    etcdctl = Etcdctl(store.addresses)
    members = etcdctl.json("member", "list")["members"]
    assert {url for member in members for url in member["clientURLs"]} == {
        f"http://{address}" for address in store.addresses
    }
    statuses = [each["Status"] for each in etcdctl.json("endpoint", "status")]
    assert {each["header"]["member_id"] for each in statuses} == {member["ID"] for member in members}
    assert sum(each["leader"] == each["header"]["member_id"] for each in statuses) == 1
    assert [each["health"] for each in etcdctl.json("endpoint", "health")] == [True] * 3

    lease = etcdctl("lease", "grant", "60")[1]
    with (
        etcdctl.watch("/app/") as watch,
        etcdctl.start("lock", "/mutex", "--ttl=60") as holder,
        etcdctl.start("elect", "/office", "first") as leader,
    ):
        assert etcdctl("put", "/app/a", "1") == ["OK"]
        first = etcdctl.revision()
        assert etcdctl("put", "/app/b", "2", f"--lease={lease}") == ["OK"]
        assert watch.lines(6) == ["PUT", "/app/a", "1", "PUT", "/app/b", "2"]
        assert holder.lines(1)[0].startswith("/mutex/")
        assert leader.lines(2)[1] == "first"
        with (
            etcdctl.start("lock", "/mutex", "--ttl=60") as waiter,
            etcdctl.start("elect", "/office", "second") as candidate,
        ):
            eventually(lambda: len(etcdctl.keys("/mutex/") + etcdctl.keys("/office/")) == 4)

            store.disturb()

            swap = 'value("/app/a") = "1"\n\nput /app/a 3\n\nget /app/a\n\n'
            assert etcdctl("txn", given=swap) == ["SUCCESS", "OK"]
            assert etcdctl("txn", given=swap) == ["FAILURE", "/app/a", "3"]
            assert waiter.is_silent()
            assert candidate.is_silent()
            assert (holder.interrupt(), leader.interrupt()) == (0, 0)
            assert waiter.lines(1) == etcdctl.keys("/mutex/")
            assert candidate.lines(2)[1] == "second"

        assert etcdctl("get", "--prefix", "/app/", "--order=DESCEND") == ["/app/b", "2", "/app/a", "3"]
        assert etcdctl("get", "/app/a", f"--rev={first}") == ["/app/a", "1"]
        assert etcdctl("lease", "keep-alive", "--once", lease)[-1] == "TTL(60)"
        assert etcdctl("lease", "timetolive", "--keys", lease)[-1] == "keys([/app/b])"
        assert lease in etcdctl("lease", "list")
        etcdctl("lease", "revoke", lease)
        assert etcdctl("del", "--prefix", "/app/", "--prev-kv") == ["1", "/app/a", "3"]
        assert watch.lines(9) == ["PUT", "/app/a", "3", "DELETE", "/app/b", "", "DELETE", "/app/a", ""]

    etcdctl("compaction", str(etcdctl.revision()))
    with pytest.raises(Failed, match="required revision has been compacted"):
        etcdctl("get", "/app/a", f"--rev={first}")


@pytest.mark.programs
@pytest.mark.timeout(300)
@pytest.mark.parametrize("check", ["datascale", "perf"])
def test_etcdctls_checks_run_to_their_end_and_clean_up(nodes, check):
    """The verdict of `perf` depends on the machine, so it is only printed: run this with `-s`."""
    nodes.heal()
    command = ["etcdctl", f"--endpoints={nodes.follower()}", "check", check, "--load=s"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=240).stdout
    print(*re.findall(r"(?:PASS|FAIL|Slowest|Stddev).*", output), sep="\n")
    assert ("PASS: Approximate system memory" if check == "datascale" else "Stddev") in output
    assert "ERROR" not in output
    assert Etcdctl(nodes.addresses).keys("/etcdctl-check") == []
