"""Runs the pods of the Helm chart as processes, emulating the parts of Kubernetes that the chart needs.

Each pod has a network namespace with an address, and /etc/hosts replaces the cluster's DNS. Commands run as
rendered, except for the paths of their volumes.
"""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import yaml

from chaos.targets.local import PROJECT
from chaos.targets.network import Network

CHART = PROJECT / "deploy" / "chart"
NAMESPACE = "prod"
KUBELET = "10.77.0.254"
WAIT_S = 120.0

_MOUNT = 'mount --bind "$0" /etc/hosts && exec "$@"'


def helm(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["helm", *arguments], capture_output=True, text=True, timeout=60, check=False)


def rendered(**values: Any) -> dict[tuple[str, str], dict[str, Any]]:
    """The chart's documents for `values`, by kind and name."""
    flags = [f"--set-json={name.replace('__', '.')}={json.dumps(value)}" for name, value in values.items()]
    done = helm("template", "kvstore", str(CHART), "--namespace", NAMESPACE, *flags)
    assert done.returncode == 0, done.stderr
    documents = [each for each in yaml.safe_load_all(done.stdout) if each]
    return {(each["kind"], each["metadata"]["name"]): each for each in documents}


class Pod:
    def __init__(self, pods: Pods, name: str, address: str, template: dict[str, Any]) -> None:
        self.name, self.address = name, address
        self.directory = pods.directory / name
        self.container = template["spec"]["containers"][0]
        self._pods = pods
        self._spec = template["spec"]
        mounts = self.container.get("volumeMounts", ())
        self._places = {each["mountPath"]: self.directory / each["name"] for each in mounts}
        for place in (self.directory, *self._places.values()):
            place.mkdir(parents=True, exist_ok=True)
        self.fill_volumes()
        self.start()

    def fill_volumes(self) -> None:
        for volume in self._spec.get("volumes", ()):
            for name, text in self._pods.content_of(volume).items():
                (new := self.directory / "new").write_text(
                    self._here(text) if "configMap" in volume else text
                )
                new.replace(self.directory / volume["name"] / name)

    def _here(self, text: str) -> str:
        """Replace the paths of the volumes by their paths in the test's directory."""
        paths = "|".join(sorted(self._places, key=len, reverse=True))
        return re.sub(paths, lambda found: str(self._places[found[0]]), text) if paths else text

    def start(self) -> None:
        self.process = self.run(*self.container["command"], *self.container.get("args", ()))

    def run(self, *command: str, **streams: Any) -> subprocess.Popen[bytes]:
        """Start a command in the container. By default its output goes to the log."""

        def expanded(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], self._here(text))

        machine = self._spec.get("nodeName", f"machine-{self.address}")
        fields = {"metadata.name": self.name, "spec.nodeName": machine}
        variables = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(self._pods.images.get(self.container["image"], PROJECT)),
            "HOSTNAME": self.name,
        }
        for each in self.container.get("env", ()):
            source = each.get("valueFrom", {})
            if secret := source.get("secretKeyRef"):
                content = self._pods.secret(secret["name"])
                if secret["key"] in content or not secret.get("optional"):
                    variables[each["name"]] = content[secret["key"]]
            else:
                value = fields[source["fieldRef"]["fieldPath"]] if source else expanded(each.get("value", ""))
                variables[each["name"]] = value
        with (self.directory / "log").open("ab") as log:
            return subprocess.Popen(
                [*self._pods.at(self.address), *map(expanded, command)],
                env=variables,
                cwd=self.directory,
                **{"stdout": log, "stderr": log} | streams,
            )

    def passes(self, probe: str) -> bool:
        asked = self.container[probe]["httpGet"]
        port = next(
            each["containerPort"] for each in self.container["ports"] if each["name"] == asked["port"]
        )
        url = f"http://{self.address}:{port}{asked['path']}"
        limit = str(self.container[probe]["timeoutSeconds"])
        return self._pods.ask("curl", "-sf", "-m", limit, url).returncode == 0

    def log(self) -> str:
        return (self.directory / "log").read_text()


class Pods:
    """The pods of the chart's rendered `documents`.

    A pod's name resolves after the next `update_dns`. The Service for clients then resolves to the pods that
    were ready at that call."""

    def __init__(self, directory: Path, documents: dict[tuple[str, str], Any], program: str) -> None:
        self.directory = directory
        self.documents = documents
        addresses = [f"10.77.0.{number + 1}" for number in range(10)]
        self._network = Network([*addresses, KUBELET], program)
        self._free = addresses
        self._hosts = directory / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        self.running: dict[str, Pod] = {}
        self.secrets: dict[str, Path] = {}
        """For each secret's name, the directory that holds its files."""
        self.images: dict[str, Path] = {}
        """The source trees of images that are not today's."""

    def content_of(self, volume: dict[str, Any]) -> dict[str, str]:
        if "configMap" in volume:
            return self.documents["ConfigMap", volume["configMap"]["name"]]["data"]
        if not (secret := volume.get("secret")):
            return {}
        content = self.secret(secret["secretName"])
        return {each["path"]: content[each["key"]] for each in secret.get("items", ())} or content

    def secret(self, name: str) -> dict[str, str]:
        """Empty if there is none."""
        return (
            {file.name: file.read_text() for file in self.secrets[name].iterdir()}
            if name in self.secrets
            else {}
        )

    def at(self, address: str) -> list[str]:
        """The command prefix that runs a command in the pod with this address."""
        namespace = f"--net={self._network.namespaces[address]}"
        return ["nsenter", namespace, "unshare", "--mount", "sh", "-c", _MOUNT, str(self._hosts)]

    def ask(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the pods' network, outside of any pod."""
        return subprocess.run(
            [*self.at(KUBELET), *command], capture_output=True, text=True, timeout=60, check=False
        )

    def start(self, kind: str, owner: str, name: str) -> Pod:
        template = self.documents[kind, owner]["spec"]["template"]
        pod = self.running[name] = Pod(self, name, self._free.pop(0), template)
        return pod

    def update_dns(self) -> None:
        lines = []
        for pod in self.running.values():
            lines.append(f"{pod.address} {pod.name}.kvstore-nodes.{NAMESPACE}.svc")
            if pod.passes("readinessProbe"):
                lines.append(f"{pod.address} kvstore.{NAMESPACE}.svc")
        self.write_hosts(lines)

    def write_hosts(self, lines: list[str]) -> None:
        # Overwrite in place, because the file is mounted. Never truncate it: a pod that starts at that moment
        # could resolve no name.
        with self._hosts.open("r+") as hosts:
            hosts.write(
                "\n".join(["127.0.0.1 localhost", *lines, ""]).ljust(self._hosts.stat().st_size, "\n")
            )

    def all_pass(self, probe: str) -> bool:
        for pod in self.running.values():
            assert pod.process.poll() is None, pod.log()
        return all(pod.passes(probe) for pod in self.running.values())

    def wait(self, probe: str = "readinessProbe") -> None:
        end = time.monotonic() + WAIT_S
        while not self.all_pass(probe):
            assert time.monotonic() < end, "\n".join(pod.log()[-2000:] for pod in self.running.values())
            time.sleep(0.2)

    def stop(self, name: str) -> int:
        """Stop the pod as Kubernetes does, and return the exit code. Its address is not reused."""
        pod = self.running.pop(name)
        pod.process.terminate()
        return pod.process.wait(60)

    def close(self) -> None:
        for pod in self.running.values():
            pod.process.kill()
            pod.process.wait()
        self._network.close()
