"""The Helm chart under Kubernetes' real controllers.

Upgrades, rollbacks and scaling with Helm cost no write, and no shard its majority.
"""

import os
import time

import pytest

from kvstore import __version__
from tests.programs.chart.kubernetes import CORE, Kubernetes
from tests.programs.chart.release import Load, Release
from tests.programs.running import Failed, eventually
from tests.support.certificates import Certificates
from tests.support.pods import NAMESPACE
from tests.support.releases import LAST_RELEASE, LAST_VERSION, check_out

pytestmark = [pytest.mark.programs, pytest.mark.timeout(1500)]


@pytest.fixture
def kubernetes(tmp_path):
    with Kubernetes(tmp_path) as running:
        yield running


def test_growth_a_lost_volume_and_shrinking_cost_no_write_and_no_majority(kubernetes):
    release = Release(kubernetes, "store.zones.enabled=true")
    with Load(kubernetes).checked() as load:
        founders = release.uids()
        release.upgrade("store.replicas=5")
        release.wait()
        eventually(lambda: all(each["replicas"] for each in release.nodes()))
        assert [each["zone"] for each in release.nodes()] == ["z0", "z1", "z2", "z0", "z1"]
        assert founders.items() < release.uids().items()

        with pytest.raises(Failed, match="founders: expected 3, as at the install, found 5"):
            release.upgrade("store.founders=5")
        with pytest.raises(Failed, match="kvctl node rm kvstore-4-"):
            release.upgrade("store.replicas=3")
        with pytest.raises(Failed, match="kvctl node rm kvstore-3-"):
            release.helm("rollback", "kvstore", "1")
        release.helm("rollback", "kvstore", "2")  # Ends the state pending-rollback.
        assert len(release.uids()) == 5

        release.break_pod(1)
        kubernetes.api(f"{CORE}/persistentvolumeclaims/data-kvstore-1", "DELETE")
        release.delete_pod(1)
        eventually(lambda: not release.nodes()[1]["up"])
        release.kvctl("node", "rm", "--dead", "kvstore-1")
        release.wait()
        assert release.nodes()[1]["id"].startswith("kvstore-1-")

        for node in release.nodes()[3:]:
            release.kvctl("node", "rm", node["id"])
        release.upgrade("store.replicas=3")
        release.wait()
    assert not load.without_majority

    release.helm("uninstall", "kvstore")
    eventually(lambda: not kubernetes.running)  # The pods do not wait for each other.


def test_upgrades_with_a_pod_down_cost_no_write_and_no_majority(kubernetes):
    release = Release(kubernetes)
    with Load(kubernetes).checked() as load:
        before = release.uids()
        release.break_pod(0)
        with pytest.raises(Failed, match="a shard needs kvstore-2: kvstore-0 does not answer"):
            release.upgrade("store.podAnnotations.step=a")
        release.upgrade("backup.enabled=true")
        release.upgrade("store.podAnnotations.step=a,store.updateStrategy=OnDelete")
        assert release.uids() == before
        release.delete_pod(0)
        release.wait(["availableReplicas"])
        release.upgrade("store.updateStrategy=RollingUpdate")
        release.wait()

        # The controller begins with the highest pod, so this upgrade mends it first.
        release.break_pod(2)
        release.upgrade("store.podAnnotations.step=b")
        release.wait()

        # Only preStop protects a rollback.
        release.break_pod(0)
        needed = kubernetes.running["kvstore-2"].process
        release.helm("rollback", "kvstore")
        eventually(lambda: 2 not in release.uids())
        time.sleep(15)  # Longer than OUTAGE_S of check.py.
        assert needed.poll() is None
        release.delete_pod(0)
        release.wait()
    assert not load.without_majority


def test_without_the_checks_the_controller_takes_the_majority_away(kubernetes):
    release = Release(kubernetes, "store.pod.terminationGracePeriodSeconds=60")
    with Load(kubernetes).checked() as load:
        release.break_pod(0)
        assert "WARNING" in release.upgrade("store.podAnnotations.step=a,checks.enabled=false")
        eventually(lambda: load.without_majority)
        release.delete_pod(0)


@pytest.fixture
def old_release(kubernetes, tmp_path_factory):
    old = check_out(LAST_RELEASE, tmp_path_factory.mktemp("old"), "kvstore", "deploy/chart")
    kubernetes.images[f"kvstore:{LAST_VERSION}"] = old
    return Release(kubernetes, chart=old / "deploy/chart")


def test_a_release_of_the_last_chart_upgrades_and_rolls_back(kubernetes, old_release):
    with Load(kubernetes).checked() as load:
        with pytest.raises(Failed, match="set store.insecure=true"):
            old_release.upgrade("store.insecure=false")
        old_release.upgrade("store.insecure=true")
        old_release.wait()
        assert {each["release"] for each in old_release.nodes()} == {__version__}
        old_release.helm("rollback", "kvstore")
        old_release.wait()
        assert {each["release"] for each in old_release.nodes()} == {LAST_VERSION}
    assert not load.without_majority


def test_single_copies_with_tls_and_tokens_are_upgraded_mirrored_and_restored(kubernetes, tmp_path):
    def install(name):
        certificates = Certificates(tmp_path / f"{name}-tls", name)
        certificates.node(f"{name}-0", hosts=(f"*.{name}-nodes.{NAMESPACE}.svc",))
        kubernetes.secrets[name] = certificates.directory
        values = f"store.replicas=1,store.founders=1,store.replication=1,store.tls.secret={name}"
        return Release(kubernetes, values, name)

    def variable(part, index, name):
        return f"{part}.environment[{index}].name={name},{part}.environment[{index}].value={token}"

    source, standby, restored = map(install, ("kvstore", "kvstore-b", "kvstore-c"))
    for number in range(8):
        source.kvctl("put", f"key{number}", "-", given=(value := os.urandom(900_000)))
    backup = source.kvctl("backup", "create", "-")
    with pytest.raises(Failed, match="exit code 7"):
        restored.kvctl("backup", "restore", "-", given=backup[:6_000_000])
    eventually(lambda: f" kvstore-c.{NAMESPACE}.svc" not in (tmp_path / "hosts").read_text())
    restored.kvctl("backup", "restore", "-", given=backup)
    assert restored.kvctl("get", "key7") == value

    token = source.kvctl("auth", "enable").decode().strip()
    for release in (source, standby):
        release.upgrade(variable("store", 0, "KVCTL_TOKEN"))
        release.wait()
    standby.upgrade(
        f"mirror.enabled=true,mirror.source[0]=https://kvstore-0.kvstore-nodes.{NAMESPACE}.svc:7401,"
        f"{variable('mirror', 0, 'KVCTL_TOKEN')},{variable('mirror', 1, 'KVCTL_TO_TOKEN')},"
        "mirror.sourceCaSecret=kvstore"
    )
    assert eventually(lambda: standby.kvctl("get", "--stale", "key7")) == value

    # Only a check that the nodes accept can allow fewer pods.
    source.upgrade("store.replicas=2")
    eventually(lambda: "kvstore-1" in kubernetes.running)
    source.upgrade("store.replicas=1")
