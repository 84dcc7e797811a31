"""What an operator does with a release of the chart, and a load that checks its cluster meanwhile."""

import json
import socket
from contextlib import contextmanager, suppress
from subprocess import PIPE

from tests.programs.chart.kubernetes import CORE, fetch, repeated
from tests.programs.running import WAIT_S, Failed, eventually
from tests.support.pods import CHART, NAMESPACE

SMALL = "store.shards=4,store.settings.timeouts.drain_s=0,store.settings.storage.wal_segment_bytes=1048576"


class Release:
    def __init__(self, kubernetes, values="", name="kvstore", chart=CHART):
        """It is open, because `Load` has no credentials."""
        values += ",store.insecure=true"
        self.kubernetes, self.name = kubernetes, name
        self.helm("install", name, chart, f"--set={SMALL},{values.lstrip(',')}")
        self.wait()

    def helm(self, *arguments):
        code, output = self.kubernetes.helm(*arguments)
        if code:
            raise Failed(output)
        return output

    def upgrade(self, values, *options):
        return self.helm("upgrade", self.name, CHART, "--reuse-values", f"--set={values}", *options)

    def kvctl(self, *arguments, pod=0, given=b""):
        """Like `kubectl exec`."""
        running = self.kubernetes.running[f"{self.name}-{pod}"]
        process = running.run("kvctl", *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        output, errors = process.communicate(given, WAIT_S)
        if process.returncode:
            raise Failed(f"exit code {process.returncode}: {errors.decode()}")
        return output

    def nodes(self):
        return json.loads(self.kvctl("node", "ls", "-o", "json"))["nodes"]

    def uids(self):
        """Of the store's pods that are not being deleted, by their numbers."""
        pods = self.kubernetes.api(f"{CORE}/pods?labelSelector=app.kubernetes.io/component=store")["items"]
        names = [each["metadata"] for each in pods if "deletionTimestamp" not in each["metadata"]]
        return {int(each["name"].rpartition("-")[2]): each["uid"] for each in names}

    def break_pod(self, number):
        self.kubernetes.broken.add(self.uids()[number])
        eventually(lambda: (status := self._set()["status"]).get("readyReplicas", 0) < status["replicas"])

    def delete_pod(self, number):
        self.kubernetes.api(f"{CORE}/pods/{self.name}-{number}", "DELETE")

    def wait(self, counts=("replicas", "updatedReplicas", "availableReplicas")):
        """Like `kubectl rollout status`. Each step of the rollout gets the whole time limit."""
        found = self._set()
        while found["status"].get("observedGeneration") != found["metadata"]["generation"] or any(
            found["status"].get(each) != found["spec"]["replicas"] for each in counts
        ):
            found = eventually(lambda before=found: (now := self._set()) != before and now)

    def _set(self):
        return self.kubernetes.api(f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{self.name}")


class Load:
    def __init__(self, kubernetes):
        self._kubernetes = kubernetes
        self._voters = {}
        self.written = []
        self.without_majority = set()
        """The shards of which at some moment at most half of the voters listened."""

    @contextmanager
    def checked(self):
        with repeated(self._write), repeated(self._note_voters), repeated(self._count_voters):
            yield self
        assert self.written
        for key in self.written:
            assert eventually(lambda key=key: self._ask(f"/v1/kv/{key}")) == key.encode()
        assert len(self._voters) >= 4

    def _listening(self):
        for pod in [*self._kubernetes.running.values()]:
            with suppress(OSError), socket.create_connection((pod.address, 7401), WAIT_S):
                yield pod

    def _ask(self, path, *more):
        for pod in [*self._listening()]:
            with suppress(OSError):
                return fetch(f"http://{pod.address}:7401{path}", *more)
        return None

    def _write(self):
        for _ in range(4):
            key = f"key-{len(self.written)}"
            if self._ask(f"/v1/kv/{key}", "PUT", key.encode()) is not None:
                self.written.append(key)

    def _note_voters(self):
        for shard in json.loads(self._ask("/v1/shards") or "{}").get("shards", ()):
            if shard["leader"]:
                self._voters[shard["id"]] = {
                    each["node"] for each in shard["replicas"] if each["role"] != "learner"
                }

    def _count_voters(self):
        nodes = {each.name for pod in self._listening() for each in pod.directory.glob("data/*")}
        for shard, voters in self._voters.copy().items():
            if 2 * len(voters & nodes) <= len(voters):
                self.without_majority.add(shard)
