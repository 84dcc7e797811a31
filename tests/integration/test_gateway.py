"""`kvgateway` as a process: reloading its configuration, shutting down, and its logs and metrics."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection, HTTPException

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from chaos.targets.local import free_ports
from kvstore.gateway import server
from tests.support.gateway import dead_port
from tests.support.gateway_process import WAIT_S, gateway, service, to
from tests.support.processes import patch_new_processes, until


def test_environment_alone_serves_and_reports(tmp_path):
    with service("users") as users, dead_port() as store:
        settings = {
            "KVGATEWAY_STORE": f"127.0.0.1:{store}",
            "KVGATEWAY_ROUTES": f"/api/v1/*={users.url}",
            "KVGATEWAY_AUTH": "none",
            "KVGATEWAY_WITHOUT_POLICIES": "open",
        }
        with gateway(tmp_path, None, **settings) as running:
            assert running.ask("/api/v1/x?key=secret", Authorization="Bearer secret") == (200, b"users")
            assert running.ask("/other")[0] == 404
            assert running.admin("/livez") == (200, b"ok\n")
            metrics = running.admin("/metrics")[1].decode()
            assert (
                'kvgateway_requests_total{code="200",method="GET",problem="",route="/api/v1/*"} 1.0'
                in metrics
            )
            paths = json.loads(running.admin("/openapi.json")[1])["paths"]
            assert list(paths) == ["/api/v1/{part1}"]
            assert running.stop() == 0
        lines = [json.loads(line) for line in running.out.read_text().splitlines()]
        assert [(each["path"], each["status"]) for each in lines] == [("/api/v1/x", 200), ("/other", 404)]
        assert "secret" not in running.out.read_text() + running.err.read_text()


@pytest.mark.slow
def test_changed_file_is_taken_over_and_a_bad_one_is_not(tmp_path):
    with service("old") as old, service("new") as new, gateway(tmp_path, to(old.url)) as running:
        assert running.ask("/") == (200, b"old")
        running.file.write_text(to(new.url))
        until(lambda: running.ask("/") == (200, b"new"))
        running.file.write_text("routes: 3")
        until(lambda: running.readiness()["warnings"] != [])
        readiness = running.readiness()
        assert readiness["ready"]
        assert "routes: expected a list, found 3" in readiness["warnings"][0]
        assert running.ask("/") == (200, b"new")
        running.file.write_text(to(old.url))
        running.process.send_signal(signal.SIGHUP)
        until(lambda: running.ask("/") == (200, b"old"))
        assert running.readiness()["warnings"] == []


@pytest.mark.slow
def test_a_mistyped_url_of_keys_does_not_end_a_running_gateway(tmp_path):
    with service("a") as behind, gateway(tmp_path, to(behind.url)) as running:
        running.file.write_text(to(behind.url) + "jwt: {keys: 'htp://127.0.0.1/jwks'}")
        until(
            lambda: running.process.poll() is not None or b"jwt.keys" in running.admin("/readyz?verbose=1")[1]
        )
        assert running.ask("/") == (200, b"a")


@pytest.mark.slow
def test_file_that_is_being_written_is_left_alone(tmp_path, monkeypatch):
    # With the usual time, a short stall of the writer would count as its end.
    patch_new_processes(monkeypatch, tmp_path, server, SETTLE_S=3, POLL_S=0.1)
    with service("a") as behind, gateway(tmp_path, to(behind.url)) as running:
        with running.file.open("w") as file:
            file.write(to(behind.url).replace("/*", "/half"))
            for _ in range(80):
                file.write("# a slow writer\n")
                file.flush()
                assert running.ask("/") == (200, b"a")
                time.sleep(0.05)
        until(lambda: running.ask("/")[0] == 404)


@pytest.mark.slow
def test_reloads_fail_no_request_on_kept_connections(tmp_path):
    answers: list[tuple[int, bytes]] = []
    is_over = threading.Event()

    def post(port: int) -> None:
        connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
        try:
            while not is_over.is_set():
                connection.request("POST", "/", body=b"x" * 1000)
                answer = connection.getresponse()
                answers.append((answer.status, answer.read()))
        except (OSError, HTTPException) as error:
            answers.append((0, repr(error).encode()))

    with service("a") as one, service("b") as other, gateway(tmp_path, to(one.url)) as running:
        threads = [threading.Thread(target=post, args=(running.port,)) for _ in range(4)]
        for thread in threads:
            thread.start()
        try:
            for number in range(20):
                url, name = (other.url, b"b") if number % 2 == 0 else (one.url, b"a")
                running.file.write_text(to(url))
                running.process.send_signal(signal.SIGHUP)
                until(lambda name=name: answers[-1:] == [(200, name)])
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
    assert [each for each in answers if each[0] != 200] == []


def test_stop_is_announced_and_running_requests_end(tmp_path):
    with service("a") as behind, gateway(tmp_path, to(behind.url)) as running:
        running.process.send_signal(signal.SIGTERM)
        until(lambda: running.admin("/readyz")[0] == 503)
        assert running.ask("/") == (200, b"a")
        assert running.admin("/livez")[0] == 200
        running.process.send_signal(signal.SIGTERM)
        assert running.process.wait(WAIT_S) == 0


@pytest.mark.slow
def test_keys_come_from_a_url(tmp_path):
    key = ec.generate_private_key(ec.SECP256R1())
    jwk = json.loads(ECAlgorithm.to_jwk(key.public_key())) | {"kid": "a"}
    with service("api", json.dumps({"keys": [jwk]}).encode()) as api:
        config = to(api.url).replace("auth: none", "auth: jwt")
        config += f"jwt: {{keys: '{api.url}/jwks', algorithms: [ES256], issuer: id, audience: api}}\n"
        with gateway(tmp_path, config) as running:
            claims = {"sub": "ann", "iss": "id", "aud": "api", "exp": time.time() + 60}
            token = jwt.encode(claims, jwt.Key.load(key, "ES256"), headers={"kid": "a"})
            assert running.ask("/", Authorization=f"Bearer {token}") == (200, b"api")
            assert running.ask("/")[0] == 401
            api.jwks = json.dumps({"keys": [jwk | {"kid": "rotated"}]}).encode()
            token = jwt.encode(claims, jwt.Key.load(key, "ES256"), headers={"kid": "rotated"})
            assert running.ask("/", Authorization=f"Bearer {token}") == (200, b"api")


def run(*arguments: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "kvstore.gateway", *arguments]
    return subprocess.run(
        command, capture_output=True, text=True, env=os.environ | environment, timeout=WAIT_S, check=False
    )


@pytest.mark.slow
def test_exit_codes(tmp_path):
    good, bad = tmp_path / "good.yaml", tmp_path / "bad.yaml"
    bad.write_text("lisen: 1")
    [admin] = free_ports(1)
    with service("holds the port") as other:
        addresses = f"listen: '127.0.0.1:{other.server_port}'\nadmin: '127.0.0.1:{admin}'\n"
        good.write_text(addresses + to("http://127.0.0.1"))
        assert run("--config", str(good), "--check").returncode == 0
        assert run("--config", str(good)).returncode == 1
    refused = run("--config", str(bad), "--check")
    assert refused.returncode == 2
    assert refused.stderr == f"kvgateway: {bad}: no such setting 'lisen': did you mean 'listen'?\n"
    assert run("--config", str(tmp_path / "none.yaml")).returncode == 2
    assert run().returncode == 2


@pytest.mark.slow
def test_ten_thousand_open_connections(tmp_path):
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < 12_000:
        pytest.skip("the process may not open that many files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 12_000), hard))
    with service("a") as behind, gateway(tmp_path, to(behind.url)) as running:
        connections = [HTTPConnection("127.0.0.1", running.port, timeout=WAIT_S) for _ in range(10_000)]
        try:
            for connection in connections:
                connection.connect()
            for connection in connections[::100]:
                connection.request("GET", "/")
                assert connection.getresponse().read() == b"a"
        finally:
            for connection in connections:
                connection.close()
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
def test_metrics_show_only_what_the_configuration_names(tmp_path):
    def config(name, url):
        backends = f"backends: {{{name}: {{urls: ['{url}']}}}}"
        return f"{backends}\nroutes: [{{match: /{name}, backend: {name}, auth: none}}]\n"

    with service("a") as a, service("b") as b, gateway(tmp_path, config("before", a.url)) as running:
        assert running.ask("/before")[0] == 200
        until(lambda: b'route="/before"' in running.admin("/metrics")[1])
        running.file.write_text(config("after", b.url))
        running.process.send_signal(signal.SIGHUP)
        until(lambda: running.ask("/after")[0] == 200)
        until(lambda: b'route="/after"' in running.admin("/metrics")[1])
        lines = running.admin("/metrics")[1].decode().splitlines()
        assert [each for each in lines if 'before"' in each or f'{a.url}"' in each] == []
        assert f'kvgateway_backend_open{{backend="after",url="{b.url}"}} 0.0' in lines
