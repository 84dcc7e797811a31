"""The life of one release under a real kubelet, by docs/operations/kubernetes.md. Each test needs the last.

    DRILL_KUBECONFIG=FILE .ci/long kubernetes

It uses only that Kubernetes, in a new namespace that it deletes. It needs helm, kubectl, a default storage
class, and the images kvstore:0.10.0 and kvstore:drill, as .github/workflows/long.yml builds them. With
DRILL_NAMESPACE it works in that existing namespace and leaves it, so `-k` can resume after a failure.
"""

import re
import subprocess

import pytest

from tests.programs.chart.drill import TOKEN, WAIT_S, Failed, eventually, run, wait_until_archived
from tests.support.pods import CHART
from tests.support.releases import LAST_RELEASE, check_out

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(4 * WAIT_S)]


def test_the_released_chart_installs(drill, tmp_path):
    store = {
        "antiAffinity": "none",
        "insecure": True,
        "shards": 2,
        "redis": True,
        "resources": {"requests": {"cpu": "50m", "memory": "128Mi"}},
        "settings": {"limits": {"txn_ops_max": 500}, "storage": {"wal_segment_bytes": 1 << 20}},
    }
    drill.deploy({"store": store}, chart=check_out(LAST_RELEASE, tmp_path, "deploy/chart") / "deploy/chart")
    assert len(drill.nodes()) == 3


def test_an_open_release_is_not_upgraded_without_its_opt_out(drill):
    with pytest.raises(Failed, match="set store.insecure=true"):
        drill.upgrade(image__tag="drill", store__insecure=False)
    # Tools that only render the chart run this hook too.
    job = drill.helm(
        "template", "kvstore", CHART, "--set=image.tag=drill", "-s", "templates/credentials.yaml"
    )
    drill.kubectl("create", "-f", "-", given=job)
    drill.kubectl("wait", "job/kvstore-credentials", "--for=condition=Failed", f"--timeout={WAIT_S}s")
    assert "has no authentication" in drill.kubectl("logs", "job/kvstore-credentials")
    drill.kubectl("delete", "-f", "-", given=job)
    assert "kvstore-credentials" not in drill.kubectl("get", "secrets")


def test_an_upgrade_that_adds_backups_ends(drill):
    with drill.writer() as writer:
        drill.upgrade(image__tag="drill", backup__enabled=True, archive__enabled=True)
        drill.kvctl("cluster", "upgrade")
        drill.helm("test", "kvstore")
    failures = re.findall("failed:.*", drill.kubectl("logs", writer))
    assert not failures, "\n".join(failures)


def test_it_grows_to_five_pods_and_shrinks_to_three(drill):
    with drill.writer():
        drill.upgrade(store__replicas=5)
        nodes = drill.nodes()
        for pod in ("kvstore-4", "kvstore-3"):
            drill.kvctl("node", "rm", nodes[pod])
        drill.upgrade(store__replicas=3)
        drill.kubectl("delete", "pvc", "data-kvstore-3", "data-kvstore-4")
    assert len(drill.nodes()) == 3


def test_a_lost_volume_is_replaced(drill):
    with drill.writer():
        drill.replace_volume("kvstore-1")


def test_tls_is_added_and_works_through_a_forwarded_port(drill, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    hosts = f"*.kvstore-nodes.{drill.namespace}.svc", f"kvstore.{drill.namespace}.svc", "127.0.0.1"
    run("kvctl", "cert", "ca", "--cluster=kvstore")
    # The id for the next lost volume sorts before that of the node which it replaces.
    for node in (*drill.nodes().values(), "kvstore-1", "kvstore-1-0"):
        run("kvctl", "cert", "node", node, *(f"--host={each}" for each in hosts))
    (tmp_path / "certs/ca.key").unlink()
    drill.kubectl("create", "secret", "generic", "tls", "--from-file=certs")
    with drill.writer():
        drill.upgrade(store__tls={"secret": "tls", "allowPlain": True})
    command = ["kubectl", *drill.options, "port-forward", "kvstore-1", ":7401"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as tunnel:
        try:
            address = re.search(r"127\.0\.0\.1:\d+", tunnel.stdout.readline())[0]
            run("kvctl", f"--endpoints=https://{address}", "--ca=certs/ca.crt", "put", "forwarded", "yes")
        finally:
            tunnel.kill()


def test_removed_values_leave_a_joined_pod_so_that_authentication_can_be_enabled(drill):
    drill.kvctl("role", "set", "all", "admin")
    token = drill.kvctl("user", "add", "operator", "--role=all")
    drill.kubectl("create", "secret", "generic", "admin", f"--from-literal=token={token}")
    values = drill.values()
    del values["store"]["tls"]["allowPlain"], values["store"]["redis"], values["store"]["settings"]["limits"]
    for part in ("store", "backup", "archive"):
        values[part]["environment"] = [TOKEN]
    with drill.writer(is_secure=True):
        drill.deploy(values)
        with pytest.raises(Failed, match="has no authentication|kvstore-credentials"):
            drill.deploy(values, "--set=store.insecure=false")
        drill.kvctl("auth", "enable")
    assert "limits.txn_ops_max: 500 is no longer used" in drill.kubectl("logs", "kvstore-1")
    with pytest.raises(Failed, match="TLS|https"):
        drill.kvctl("--endpoints=127.0.0.1:7401", "get", "forwarded", at="kvstore-1")
    with pytest.raises(Failed, match="ConnectionRefused"):
        drill.kubectl(
            "exec",
            "kvstore-1",
            "--",
            "python",
            "-c",
            "import socket; socket.socket().connect(('127.0.0.1', 6379))",
        )
    assert "the same on all nodes" in drill.kubectl(
        "exec", "kvstore-0", "--", "sh", "-c", "kvctl doctor | grep settings"
    )


def test_the_secured_release_needs_no_opt_out(drill):
    with drill.writer(is_secure=True):
        drill.upgrade(store__insecure=False)
    assert "kvstore-credentials" not in drill.kubectl("get", "secrets")


def test_a_secured_pod_is_replaced(drill):
    with drill.writer(is_secure=True):
        drill.replace_volume("kvstore-1")
    assert drill.nodes()["kvstore-1"] == "kvstore-1-0"


def test_a_stopped_node_gets_a_new_administrator(drill):
    with drill.writer(is_secure=True):
        drill.upgrade(store__stopped=[2], waits=False)
        drill.kubectl("delete", "pod", "kvstore-2")
        eventually(lambda: "runs no node" in drill.kubectl("logs", "kvstore-2"))
        token = drill.kvctl("auth", "reset", "--data=/data/kvstore-2", at="kvstore-2")
        drill.kubectl("exec", "kvstore-2", "--", "python", "-c", "import tempfile; tempfile.mkdtemp()")
        drill.upgrade(store__stopped=[], waits=False)
        drill.kubectl("delete", "pod", "kvstore-2")
        drill.wait()
    eventually(
        lambda: drill.kubectl("exec", "kvstore-0", "--", "env", f"KVCTL_TOKEN={token}", "kvctl", "user", "ls")
    )


@pytest.mark.parametrize("source", ["archive", "backup"])
def test_one_command_restores_after_a_disaster(drill, source):
    if source == "archive":
        wait_until_archived(drill)
    else:
        drill.kubectl("create", "job", "last", "--from=cronjob/kvstore-backup")
        drill.kubectl("wait", "job/last", "--for=condition=Complete", f"--timeout={WAIT_S}s")
    values = drill.values()
    drill.helm("uninstall", "kvstore")
    drill.kubectl("delete", "pod", "--selector=app.kubernetes.io/component=store", "--now")
    drill.kubectl("delete", "pvc", *(f"data-kvstore-{number}" for number in range(3)))
    # One write that got in early would make the restore fail.
    with drill.writer(is_secure=True):
        drill.deploy(values, f"--set=restore.from={source}")
    drill.helm("test", "kvstore")
    wait_until_archived(drill)
    with pytest.raises(Failed, match="authentication is required"):
        drill.kubectl("exec", "kvstore-0", "--", "env", "-u", "KVCTL_TOKEN", "kvctl", "get", "forwarded")

    drill.upgrade()
    logs = "logs", f"--selector=app.kubernetes.io/component={source}", "--tail=-1"
    eventually(lambda: "has been restored before" in drill.kubectl(*logs))
