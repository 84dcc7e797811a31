"""A release with generated credentials under a real kubelet. It runs as test_drill.py says, and each test
needs the last."""

import base64
import json

import pytest

from tests.programs.chart.drill import ARCHIVE, WAIT_S, Failed, eventually, run, wait_until_archived

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(4 * WAIT_S)]

SECRET = "kvstore-credentials"
SMALL = {"requests": {"cpu": "50m", "memory": "128Mi"}}
STRANGER = """
cd /var/tmp && printf %s "$CA" > ca.crt
kvctl cert ca --cluster kvstore && kvctl cert node guest --host guest && cp ca.crt certs/
export KVSTORE_INSECURE=true
try() { timeout 60 "$@" 2>&1; echo "exit code $?"; }
try kvctl --endpoints kvstore:7401 get secret
try kvctl --endpoints https://kvstore:7401 --ca ca.crt get secret
try kvstored --join kvstore:7401 --node guest --data plain
timeout 10 kvstored --join kvstore:7401 --node guest --data forged --tls certs 2>&1
"""
CALLER = """
import sys, urllib.request as web
web.urlopen(web.Request("http://kvstore-gateway/livez", headers={"Authorization": f"Bearer {sys.argv[1]}"}))
"""


def credentials(drill):
    found = json.loads(drill.kubectl("get", "secret", SECRET, "-o", "json"))["data"]
    return {key: base64.b64decode(value).decode() for key, value in found.items()}


def writer(drill):
    return drill.writer(is_secure=True, tls_secret=SECRET)


def assert_closed(drill):
    """To a pod that has only the CA's certificate, which is public."""
    before = drill.nodes()
    options = "--image=kvstore:drill", "--restart=Never", f"--env=CA={credentials(drill)['ca.crt']}"
    drill.kubectl("run", "stranger", *options, "--command", "--", "sh", "-c", f"{STRANGER}true")
    drill.kubectl("wait", "pod/stranger", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={WAIT_S}s")
    log = drill.kubectl("logs", "stranger")
    drill.kubectl("delete", "pod", "stranger")
    print(log)
    assert (log.count("exit code"), "exit code 0" in log, "hidden" in log) == (3, False, False)
    assert "authentication is required" in log
    assert "is a member" not in log
    assert drill.nodes() == before


def test_a_new_release_is_closed(drill):
    store = {"antiAffinity": "none", "shards": 2, "resources": SMALL}
    drill.deploy({"image": {"tag": "drill"}, "store": store})
    drill.helm("test", "kvstore")
    drill.kvctl("put", "secret", "hidden")
    assert_closed(drill)
    assert SECRET not in drill.kubectl("get", "serviceaccounts,roles,rolebindings")
    drill.kvctl("role", "set", "drill", "write drill/")
    token = drill.kvctl("user", "add", "drill", "--role=drill")
    drill.kubectl("create", "secret", "generic", "admin", f"--from-literal=token={token}")


def test_it_stays_closed_with_one_more_pod_and_keeps_its_credentials(drill):
    before = credentials(drill)
    with writer(drill):
        drill.upgrade(store__replicas=4)
    assert (len(drill.nodes()), credentials(drill)) == (4, before)
    assert_closed(drill)
    with pytest.raises(Failed, match="the nodes speak only TLS"):
        drill.upgrade(store__insecure=True)


def test_a_pod_that_lost_its_volume_gets_a_new_certificate(drill):
    with writer(drill):
        drill.replace_volume("kvstore-1")


def test_backups_and_gateways_get_users_of_their_own(drill):
    config = {
        "backends": {"b": {"urls": ["http://kvstore:7401"]}},
        "routes": [{"match": "/*", "backend": "b"}],
    }
    gateway = {"enabled": True, "replicas": 1, "resources": SMALL, "config": config | {"auth": "token"}}
    drill.upgrade(gateway=gateway, backup__enabled=True, archive__enabled=True)
    eventually(lambda: wait_until_archived(drill) or True)
    drill.kubectl("create", "job", "first", "--from=cronjob/kvstore-backup")
    drill.kubectl("wait", "job/first", "--for=condition=Complete", f"--timeout={WAIT_S}s")
    with pytest.raises(Failed, match="exit code 5"):
        drill.kvctl("put", "secret", "changed", at=ARCHIVE)
    token = drill.kvctl("gateway", "token", "create").strip()
    drill.kubectl("exec", "kvstore-0", "--", "python", "-c", CALLER, token)


def test_the_credentials_outlive_the_release_and_are_not_replaced(drill):
    values, secret = drill.values(), drill.kubectl("get", "secret", SECRET, "-o", "json")
    wait_until_archived(drill)
    drill.helm("uninstall", "kvstore")
    drill.kubectl("delete", "pod", "--selector=app.kubernetes.io/component=store", "--now")
    drill.kubectl("delete", "secret", SECRET)
    with pytest.raises(Failed):
        drill.deploy(values)
    assert "put it back" in drill.kubectl("logs", f"job/{SECRET}")
    drill.helm("uninstall", "kvstore")

    drill.kubectl("create", "-f", "-", given=secret)
    drill.kubectl("delete", "pvc", *(f"data-kvstore-{number}" for number in range(4)))
    drill.deploy(values, "--set=restore.from=archive,store.replicas=3")
    assert drill.kvctl("get", "secret") == "hidden"
    wait_until_archived(drill)
    assert_closed(drill)


def test_it_moves_to_own_certificates_only_if_both_secrets_have_both_authorities(
    drill, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    hosts = f"--host=*.kvstore-nodes.{drill.namespace}.svc", f"--host=kvstore.{drill.namespace}.svc"
    run("kvctl", "cert", "ca", "--cluster=kvstore")
    for node in drill.nodes().values():
        run("kvctl", "cert", "node", node, *hosts)
    (tmp_path / "certs/ca.key").unlink()
    drill.kubectl("create", "secret", "generic", "own", "--from-file=certs")
    both = credentials(drill)["ca.crt"] + (tmp_path / "certs/ca.crt").read_text()
    for secret in ("own", SECRET):
        with pytest.raises(Failed, match=f"{SECRET} and own must have the same ca.crt"):
            drill.upgrade(store__tls__secret="own")
        drill.kubectl("patch", "secret", secret, "-p", json.dumps({"stringData": {"ca.crt": both}}))
    for pod in drill.nodes():
        eventually(lambda pod=pod: drill.kubectl("exec", pod, "--", "cat", "/etc/kvstore-tls/ca.crt") == both)
    with writer(drill):
        drill.upgrade(store__tls__secret="own")
    assert drill.kvctl("get", "secret") == "hidden"
    with pytest.raises(Failed, match="own and absent must have the same ca.crt"):
        drill.upgrade(store__tls__secret="absent")
    with writer(drill):
        drill.upgrade(store__tls__secret="")
