"""The cluster of docker-compose.yml: up, down and up again, and a container that is replaced, lose nothing.

Run with `pytest -m compose tests/integration/test_compose.py`; skipped where no container engine answers.
"""

import os
import shutil
import socket
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.image import built_image

ROOT = Path(__file__).parents[2]
PROJECT = "kvstore-compose-test"
NODES = ("n1", "n2", "n3")
PROFILES = ("--profile", "archive", "--profile", "gateway")
READY_S_MAX = 90.0

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]


def _has_engine() -> bool:
    if shutil.which("docker") is None or not _compose_command():
        return False
    return subprocess.run(["docker", "info"], capture_output=True, check=False).returncode == 0


def _compose_command() -> list[str]:
    if shutil.which("docker-compose"):
        return ["docker-compose"]
    plugin = ["docker", "compose", "version"]
    if shutil.which("docker") and subprocess.run(plugin, capture_output=True, check=False).returncode == 0:
        return ["docker", "compose"]
    return []


def _free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def inspected(container: str, what: str) -> str:
    command = ["docker", "inspect", "--format", f"{{{{{what}}}}}", container]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


class Compose:
    def __init__(self) -> None:
        *ports, self.gateway_port = _free_ports(len(NODES) + 1)
        self.ports = dict(zip(NODES, ports, strict=True))
        published = {f"KVSTORE_{node.upper()}_PORT": str(port) for node, port in self.ports.items()}
        published["KVGATEWAY_PORT"] = str(self.gateway_port)
        self._environment = {**os.environ, **published, "KVSTORE_IMAGE": built_image()}

    def __call__(self, *arguments: str) -> str:
        command = [*_compose_command(), "--project-name", PROJECT, *arguments]
        done = subprocess.run(
            command, cwd=ROOT, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def request(self, node: str, method: str, path: str, body: bytes | None = None) -> bytes:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.ports[node]}{path}", data=body, method=method
        )
        with urllib.request.urlopen(request, timeout=10) as answer:
            return bytes(answer.read())

    def container_of(self, node: str) -> str:
        return self("ps", "--quiet", node).strip()

    def wait_until_ready(self) -> None:
        """Wait until all containers pass their health check and are reachable from the test."""
        self.wait_until(lambda: all(self._is_ready(node) for node in NODES))

    def wait_until(self, holds: Callable[[], bool]) -> None:
        deadline = time.monotonic() + READY_S_MAX
        while not holds():
            assert time.monotonic() < deadline, f"not ready\n{self._findings()}"
            time.sleep(0.5)

    def _is_ready(self, node: str) -> bool:
        try:
            self.request(node, "GET", "/readyz")
        except OSError:
            return False
        return self.is_healthy(node)

    def is_healthy(self, service: str) -> bool:
        return inspected(self.container_of(service), ".State.Health.Status") == "healthy"

    def _findings(self) -> str:
        found = [self("ps")]
        for node in NODES:
            try:
                found.append(f"{node}: {self.request(node, 'GET', '/readyz?verbose=1').decode()}")
            except urllib.error.HTTPError as error:
                found.append(f"{node}: {error.read().decode()}")
            except OSError as error:
                found.append(f"{node}: {error}")
            found.append(self("logs", "--no-color", "--timestamps", "--tail=60", node))
        return "\n".join(found)


@pytest.fixture(scope="module")
def compose() -> Iterator[Compose]:
    if not _has_engine():
        pytest.skip("needs a container engine that answers")
    cluster = Compose()
    cluster(*PROFILES, "down", "--volumes", "--remove-orphans")
    cluster("up", "--detach", "--no-build")
    try:
        cluster.wait_until_ready()
        yield cluster
    finally:
        cluster(*PROFILES, "down", "--volumes", "--remove-orphans")


def test_a_value_put_at_any_node_is_read_at_every_node(compose: Compose) -> None:
    for node in NODES:
        compose.request(node, "PUT", f"/v1/kv/from-{node}", node.encode())
    for reader in NODES:
        for writer in NODES:
            assert compose.request(reader, "GET", f"/v1/kv/from-{writer}") == writer.encode()


def test_only_compose_opens_the_image_and_not_to_pages_of_other_sites(compose: Compose) -> None:
    alone = subprocess.run(
        ["docker", "run", "--rm", built_image()], capture_output=True, text=True, check=False
    )
    assert (alone.returncode, "KVSTORE_INSECURE" in alone.stderr) == (2, True)
    url = f"http://127.0.0.1:{compose.ports['n1']}/v1/nodes"
    with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
        urllib.request.urlopen(urllib.request.Request(url, headers={"Host": "other.example.com"}), timeout=10)
    refusal.value.close()


def test_a_value_survives_down_and_up(compose: Compose) -> None:
    for number in range(50):
        compose.request("n1", "PUT", f"/v1/kv/down-{number}", str(number).encode())
    compose("down")
    compose("up", "--detach", "--no-build")
    compose.wait_until_ready()
    for number in range(50):
        assert compose.request("n2", "GET", f"/v1/kv/down-{number}") == str(number).encode()


def test_a_replaced_container_takes_its_place_again(compose: Compose) -> None:
    before = compose.container_of("n2")
    compose("rm", "--stop", "--force", "n2")
    compose.request("n1", "PUT", "/v1/kv/while-away", b"kept")
    compose("up", "--detach", "--no-build")
    compose.wait_until_ready()
    assert compose.container_of("n2") != before
    assert compose.request("n2", "GET", "/v1/kv/while-away") == b"kept"


def test_a_killed_container_comes_back_with_what_it_acknowledged(compose: Compose) -> None:
    compose.request("n3", "PUT", "/v1/kv/before-kill", b"kept")
    compose("kill", *NODES)
    compose("up", "--detach", "--no-build")
    compose.wait_until_ready()
    assert compose.request("n1", "GET", "/v1/kv/before-kill") == b"kept"


def test_a_gateway_stands_before_a_service(compose: Compose) -> None:
    compose("--profile", "gateway", "up", "--detach", "--no-build")
    compose.wait_until(lambda: compose.is_healthy("gateway"))
    secret = compose("exec", "-T", "n1", "kvctl", "--endpoints", "n1:7401", "gateway", "token", "create")
    url = f"http://127.0.0.1:{compose.gateway_port}/gateway.yaml"
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {secret.strip()}"})
    with urllib.request.urlopen(request, timeout=10) as answer:
        assert answer.read() == (ROOT / "deploy" / "gateway.compose.yaml").read_bytes()
    with pytest.raises(urllib.error.HTTPError, match="401"):
        urllib.request.urlopen(url, timeout=10)
    container = compose.container_of("gateway")
    compose("--profile", "gateway", "stop", "gateway", "hello")
    assert inspected(container, ".State.ExitCode") == "0"


def test_up_can_wait_for_all_profiles(compose: Compose) -> None:
    """Compose 1 has no --wait."""
    compose(*PROFILES, "up", "--no-build", "--wait" if "--wait" in compose("up", "--help") else "--detach")
    compose.wait_until(lambda: compose.is_healthy("archive") and compose.is_healthy("hello"))
    assert (
        "restores from"
        in compose("exec", "-T", "archive", "kvctl", "backup", "inspect", "/data/archive").lower()
    )
    compose(*PROFILES, "stop", "archive", "gateway", "hello")


def test_nodes_run_as_an_ordinary_user(compose: Compose) -> None:
    assert compose("exec", "-T", "n1", "id", "-u").strip() == "10001"


def test_a_clean_stop_is_quick_and_exits_with_zero(compose: Compose) -> None:
    container = compose.container_of("n1")
    started = time.monotonic()
    compose("stop", "n1")
    took_s = time.monotonic() - started
    status = inspected(container, ".State.ExitCode")
    compose("start", "n1")
    compose.wait_until_ready()
    assert status == "0"
    assert took_s < 25
