"""The cluster of docker-compose.yml as a target: containers are stopped, killed, frozen and unplugged.

Uses its own project name and free ports, and removes its containers and volumes at the end. Needs a running
container engine and the image (`docker-compose build`, or KVSTORE_IMAGE).
"""

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any

import yaml

from chaos.targets.cluster import Cluster, TargetError, ToolError
from chaos.targets.local import MUTANTS, PROJECT, free_ports

NAMES = ["n1", "n2", "n3"]


class ComposeCluster(Cluster):
    """Three containers. `start` without names brings everything up."""

    def __init__(self, directory: Path, nodes: int = 3, shards: int = 16, mutant: str = "") -> None:
        if nodes != len(NAMES):
            raise TargetError(f"docker-compose.yml has {len(NAMES)} nodes")
        ports = dict(zip(NAMES, free_ports(len(NAMES)), strict=True))
        client = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        super().__init__(directory, NAMES, client, shards)
        directory.mkdir(parents=True, exist_ok=True)
        self._name = f"kvstore-chaos-{os.getpid()}"
        published = {f"KVSTORE_{name.upper()}_PORT": str(port) for name, port in ports.items()}
        self._environment = {**os.environ, **published}
        self._files = ["--file", str(PROJECT / "docker-compose.yml")]
        self._files += ["--file", str(self._write_overrides(mutant))]
        self._compose("down", "--volumes", "--remove-orphans")
        self._compose("up", "--no-start")
        self.containers = {name: self._compose("ps", "--all", "--quiet", name).strip() for name in NAMES}

    def _write_overrides(self, mutant: str) -> Path:
        own: dict[str, Any] = {"environment": {"KVSTORE_SHARDS": str(self.shards)}}
        if mutant:
            own["environment"] |= {"KVSTORE_MUTANT": mutant, "PYTHONPATH": "/mutants"}
            own["volumes"] = [f"{MUTANTS}:/mutants:ro"]
        path = self.directory / "overrides.yml"
        path.write_text(yaml.safe_dump({"services": dict.fromkeys(NAMES, own)}))
        return path

    def close(self) -> None:
        for name in list(self.paused):
            self.resume(name)
        for name in self.names:
            (self.directory / f"{name}.log").write_text(self.log(name))
        self._compose("down", "--volumes", "--remove-orphans")

    def start(self, *names: str) -> None:
        docker("start", *(self.containers[name] for name in names or self.names))

    def stop(self, name: str, timeout_s: float = 30.0) -> int:
        docker("stop", "--time", str(int(timeout_s)), self.containers[name])
        return int(self._state(name)["ExitCode"])

    def kill(self, name: str) -> None:
        self.paused.discard(name)
        docker("kill", self.containers[name])

    def pause(self, name: str) -> None:
        """Freezes the container's whole process tree."""
        docker("pause", self.containers[name])
        self.paused.add(name)

    def resume(self, name: str) -> None:
        self.paused.discard(name)
        if self.pause_evidence(name):
            docker("unpause", self.containers[name])

    def pause_evidence(self, name: str) -> str:
        return "container paused" if self._state(name)["Paused"] else ""

    def is_running(self, name: str) -> bool:
        return bool(self._state(name)["Running"])

    def pid(self, name: str) -> int:
        return int(self._state(name)["Pid"])

    def log(self, name: str) -> str:
        return docker("logs", self.containers[name])

    def networks(self, name: str) -> list[str]:
        inspected = json.loads(docker("inspect", self.containers[name]))
        return sorted(inspected[0]["NetworkSettings"]["Networks"])

    def address(self, name: str) -> str:
        """The container's IP address in the project's network; empty if it is disconnected."""
        inspected = json.loads(docker("inspect", self.containers[name]))
        networks = inspected[0]["NetworkSettings"]["Networks"]
        return str(networks.get(self.network_of_project(), {}).get("IPAddress", ""))

    def network_of_project(self) -> str:
        return f"{self._name}_default"

    def _state(self, name: str) -> dict[str, Any]:
        state: dict[str, Any] = json.loads(
            docker("inspect", "--format", "{{json .State}}", self.containers[name])
        )
        return state

    def _compose(self, *arguments: str) -> str:
        return run_tool(
            [*compose_command(), *self._files, "--project-name", self._name, *arguments], self._environment
        )


def docker(*arguments: str) -> str:
    return run_tool(["docker", *arguments], dict(os.environ))


def compose_command() -> list[str]:
    return ["docker-compose"] if shutil.which("docker-compose") else ["docker", "compose"]


def can_compose() -> str | None:
    """The missing requirement, or None if containers can be run on this machine."""
    if shutil.which("docker") is None:
        return "needs docker"
    if subprocess.run(["docker", "info"], capture_output=True, check=False).returncode:
        return "needs a container engine that answers"
    try:
        run_tool([*compose_command(), "version"], dict(os.environ))
    except ToolError:
        return "needs docker-compose"
    return None


def run_tool(command: list[str], environment: dict[str, str]) -> str:
    done = subprocess.run(
        command,
        cwd=PROJECT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise ToolError(f"{' '.join(command)}: {done.stdout.strip()}")
    return done.stdout
