"""A release of the chart in a real Kubernetes, operated with helm and kubectl, and pods that write to it."""

import json
import secrets
import subprocess
import time
from contextlib import contextmanager
from datetime import datetime

from tests.support.pods import CHART

ARCHIVE = "deploy/kvstore-archive"
WAIT_S = 600
TOKEN = {"name": "KVCTL_TOKEN", "valueFrom": {"secretKeyRef": {"name": "admin", "key": "token"}}}
WRITER = """
import itertools, os, sys, time
from kvstore.client import Client
from kvstore.errors import KvError
with Client.from_env() as kv:
    for number in itertools.takewhile(lambda _: not os.path.exists("/tmp/stop"), range(100_000)):
        key = f"drill/{sys.argv[1]}/{number}"
        began_s = time.time()
        try:
            kv.put(key, key)
            print(key)
        except KvError as error:
            print("failed:", time.ctime(began_s), f"after {time.time() - began_s:.1f} s:", repr(error))
        time.sleep(0.2)
"""
READER = """
from kvstore.client import Client
with Client.from_env(timeout=60) as kv:
    print(*(each.key.decode() for each in kv.scan(prefix="drill/") if each.key == each.value))
"""


class Failed(Exception):
    pass


def run(*command, given=""):
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=2 * WAIT_S)
    if done.returncode:
        raise Failed(f"{command}: exit code {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def eventually(find):
    """Polls slowly, because each try starts programs."""
    end = time.monotonic() + WAIT_S
    while True:
        try:
            if found := find():
                return found
        except Failed as error:
            found = error
        assert time.monotonic() < end, found
        time.sleep(2)


class Drill:
    def __init__(self, kubeconfig, namespace):
        self.namespace = namespace
        self.options = f"--kubeconfig={kubeconfig}", f"--namespace={namespace}"

    def kubectl(self, *arguments, given=""):
        return run("kubectl", *self.options, *arguments, given=given)

    def helm(self, *arguments, given=""):
        return run("helm", *self.options, *arguments, given=given)

    def kvctl(self, *arguments, at="kvstore-0"):
        return self.kubectl("exec", at, "--", "kvctl", "--timeout=60s", *arguments)

    def values(self):
        return json.loads(self.helm("get", "values", "kvstore", "-o", "json"))

    def deploy(self, values, *options, chart=CHART, waits=True):
        options += ("--wait",) * waits
        self.helm(
            "upgrade",
            "--install",
            "kvstore",
            chart,
            "-f",
            "-",
            f"--timeout={WAIT_S}s",
            *options,
            given=json.dumps(values),
        )
        if waits:
            self.wait()

    def upgrade(self, *, waits=True, **changes):
        options = (f"--set-json={name.replace('__', '.')}={json.dumps(to)}" for name, to in changes.items())
        self.deploy(self.values(), *options, waits=waits)

    def wait(self):
        self.kubectl("rollout", "status", "statefulset/kvstore", f"--timeout={WAIT_S}s")

    def nodes(self):
        """The ids of the living nodes, by their pods."""
        rows = json.loads(self.kvctl("node", "ls", "-o", "json"))["nodes"]
        return {each["client"].partition(".")[0]: each["id"] for each in rows if each["state"] != "dead"}

    def replace_volume(self, pod):
        lost = self.nodes()[pod]
        self.kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
        self.kubectl("delete", "pod", pod)
        self.kubectl("exec", "kvstore-0", "--", "kvctl", "node", "rm", "--dead", lost)
        self.wait()
        assert self.nodes()[pod] != lost

    @contextmanager
    def writer(self, *, is_secure=False, tls_secret="tls"):
        """A pod writes through the Service during the block, which gets its name. Afterwards no acknowledged
        write is missing."""
        name = f"writer-{secrets.token_hex(3)}"
        address = f"{'https://' * is_secure}kvstore.{self.namespace}.svc:7401"
        variables = [{"name": "KVCTL_ENDPOINTS", "value": address}]
        container = {
            "name": "writer",
            "image": "kvstore:drill",
            "command": ["python", "-c", WRITER, name],
            "env": variables,
            # Without a request, starting pods can keep it off the processor for longer than a call's timeout.
            "resources": {"requests": {"cpu": "250m"}},
        }
        spec = {"containers": [container], "restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        if is_secure:
            variables += [TOKEN, {"name": "KVCTL_CA", "value": "/tls/ca.crt"}]
            container["volumeMounts"] = [{"name": "tls", "mountPath": "/tls"}]
            spec["volumes"] = [{"name": "tls", "secret": {"secretName": tls_secret}}]
        metadata = {"name": name, "labels": {"drill": "writer"}}
        self.kubectl(
            "create",
            "-f",
            "-",
            given=json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}),
        )
        eventually(lambda: self.kubectl("logs", name))
        try:
            yield name
            before = self.acknowledged()
            eventually(lambda: self.acknowledged() > before)
        finally:
            self.kubectl("exec", name, "--", "sh", "-c", "(sleep 1; touch /tmp/stop) >/dev/null 2>&1 &")
        self.kubectl(
            "wait", f"pod/{name}", "--for=jsonpath={.status.phase}=Succeeded", f"--timeout={WAIT_S}s"
        )
        assert not self.acknowledged() - self.stored()

    def acknowledged(self):
        lines = self.kubectl("logs", "--selector=drill=writer", "--tail=-1").splitlines()
        return {each for each in lines if each.startswith("drill/")}

    def stored(self):
        return set(self.kubectl("exec", "kvstore-0", "--", "python", "-c", READER).split())


def wait_until_archived(drill):
    now_s = float(drill.kubectl("exec", ARCHIVE, "--", "date", "+%s.%N"))

    def newest_s():
        facts = json.loads(drill.kvctl("backup", "inspect", "/backups", "-o", "json", at=ARCHIVE))
        return datetime.fromisoformat(facts["newest"]).timestamp()

    eventually(lambda: newest_s() > now_s)
