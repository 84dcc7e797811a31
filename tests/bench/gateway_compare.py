"""Processor time per request of the gateway, compared with nginx and a proxy of aiohttp's server and client.

    python -m tests.bench.gateway_compare --rounds 5 --seconds 3

All pass small GETs on to the same nginx on loopback, over persistent connections, one process each, with an
access log. `bare` is a route without authentication, `jwt` has a JSON Web Token and a passport, `full` a
token of the store, a policy with `prefetch`, and a passport. They take turns in each round, so that other
load on the machine affects all of them; the ratios are medians over the rounds. A run with an answer outside
2xx is void. Needs wrk and nginx.
"""

import argparse
import asyncio
import json
import logging
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import aiohttp
import jwt
from aiohttp import web
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from chaos.targets.local import free_ports
from kvstore.cli.apps.gateway import new_token
from kvstore.client import Client
from tests.bench.processes import cpu_s
from tests.programs.running import eventually
from tests.support.local_cluster import served_cluster

LIMITS = {"bare / nginx": 5.0, "bare / aiohttp": 0.5, "jwt / bare": 1.5, "full / bare": 1.5}

_NGINX = """
worker_processes 1; master_process off; daemon off; pid {directory}/{name}.pid; error_log stderr;
events {{ worker_connections 4096; }}
http {{
  access_log {log}; keepalive_requests 1000000000;
  upstream backend {{ server 127.0.0.1:{backend}; keepalive 256; keepalive_requests 1000000000; }}
  server {{ listen 127.0.0.1:{port}; location / {{ {action} }} }}
}}
"""
_ANSWER = f'return 200 "{"x" * 64}";'
_PASS_ON = 'proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";'


def main() -> int:
    parser = argparse.ArgumentParser(description="CPU per request beside nginx and aiohttp.")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--connections", type=int, default=32)
    parser.add_argument("--aiohttp", nargs=2, type=int, metavar=("PORT", "BACKEND"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.aiohttp:
        serve_aiohttp(*options.aiohttp)
        return 0
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        systems = start_all(Path(name), stack)
        found: dict[str, list[float]] = {each: [] for each in systems}
        for number in range(1, options.rounds + 1):
            for system, (process, url, headers) in systems.items():
                found[system].append(measure(process.pid, url, headers, options))
            output = "  ".join(f"{system} {costs[-1]:.1f} us" for system, costs in found.items())
            print(f"round {number}: {output}", flush=True)
        page = systems["bare"][1].replace("/bare/x", "/page")
        print(f"a page with a budget of 500 ms and a backend that hangs: p99 {p99_of(page)}")
    print(f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    for name, limit in LIMITS.items():
        one, other = name.split(" / ")
        ratio = statistics.median(a / b for a, b in zip(found[one], found[other], strict=True))
        print(f"{name}: {ratio:.2f} (at most {limit})")
    return 0


type Running = tuple[subprocess.Popen[bytes], str, list[str]]


def start_all(directory: Path, stack: ExitStack) -> dict[str, Running]:
    backend, nginx, ours, admin, theirs, with_store, its_admin = free_ports(7)
    cluster = stack.enter_context(served_cluster(directory / "cluster", nodes=1, shards=1))
    [store] = cluster.client.values()
    with Client(store) as client:
        policy = {
            "by": "user",
            "rate": 10**9,
            "period": "minute",
            "algorithm": "token-bucket",
            "prefetch": 0.1,
        }
        client.fetch("PUT", "/v1/limits/policies/all", policy | {"prefetch": 0.1})
        secret, _ = new_token(client, ["/*"], None, None)
    hanging = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)).getsockname()[1]
    key = rsa.generate_private_key(65537, 2048)
    jwk = json.loads(RSAAlgorithm.to_jwk(key.public_key())) | {"kid": "a"}
    (directory / "jwks.json").write_text(json.dumps({"keys": [jwk]}))
    claims = {"iss": "id", "aud": "api", "sub": "ann", "exp": time.time() + 86_400}
    token = jwt.encode(claims, jwt.Key.load(key, "RS256"), headers={"kid": "a"})
    (directory / "gateway.yaml").write_text(
        f"listen: 127.0.0.1:{ours}\nadmin: 127.0.0.1:{admin}\n"
        "jwt: {keys: jwks.json, issuer: id, audience: api}\n"
        f"backends: {{b: {{urls: ['http://127.0.0.1:{backend}'], concurrent: 1000}},\n"
        f"  dead: {{urls: ['http://127.0.0.1:{hanging}'], breaker: {{failures: 1000}}}}}}\n"
        "pages: {/page: {auth: none, sections: {a: {backend: b, path: /}, b: {backend: dead, path: /}}}}\n"
        "routes: [{match: /bare/*, backend: b, auth: none}, {match: /jwt/*, backend: b, auth: jwt},\n"
        "  {match: /full/*, backend: b, auth: token}]\n"
    )

    def start(command: list[str], port: int, **environment: str) -> subprocess.Popen[bytes]:
        return stack.enter_context(running(command, directory, port, environment))

    def nginx_command(name: str, port: int, log: str, action: str) -> list[str]:
        text = _NGINX.format(
            directory=directory, name=name, port=port, backend=backend, log=log, action=action
        )
        (directory / f"{name}.conf").write_text(text)
        return ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(directory / f"{name}.conf")]

    start(nginx_command("backend", backend, "off", _ANSWER), backend)
    proxy = start(nginx_command("nginx", nginx, f"{directory}/access.log", _PASS_ON), nginx)
    command = [sys.executable, "-m", "kvstore.gateway", "--config", str(directory / "gateway.yaml")]
    keys = {"KVGATEWAY_PASSPORT_KEYS": "a:0123456789abcdef"}
    gateway = start(command, ours, **keys)
    addresses = {"KVGATEWAY_LISTEN": f"127.0.0.1:{with_store}", "KVGATEWAY_ADMIN": f"127.0.0.1:{its_admin}"}
    full = start(command, with_store, **keys, **addresses, KVGATEWAY_STORE=store, KVGATEWAY_AUTH="token")
    aio = start([sys.executable, "-m", __spec__.name, "--aiohttp", str(theirs), str(backend)], theirs)
    return {
        "nginx": (proxy, f"http://127.0.0.1:{nginx}/bare/x", []),
        "bare": (gateway, f"http://127.0.0.1:{ours}/bare/x", []),
        "jwt": (gateway, f"http://127.0.0.1:{ours}/jwt/x", ["-H", f"Authorization: Bearer {token}"]),
        "full": (full, f"http://127.0.0.1:{with_store}/full/x", ["-H", f"Authorization: Bearer {secret}"]),
        "aiohttp": (aio, f"http://127.0.0.1:{theirs}/bare/x", []),
    }


@contextmanager
def running(
    command: list[str], directory: Path, port: int, environment: dict[str, str]
) -> Iterator[subprocess.Popen[bytes]]:
    with (directory / f"{port}.out").open("wb") as out, (directory / f"{port}.err").open("wb") as err:
        process = subprocess.Popen(command, stdout=out, stderr=err, env=os.environ | environment)
        try:
            eventually(lambda: answers(port) or process.poll() is not None)
            if process.poll() is not None:
                raise SystemExit((directory / f"{port}.err").read_text())
            yield process
        finally:
            process.kill()
            process.wait()


def answers(port: int) -> bool:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=1).close()
    except urllib.error.HTTPError:
        return True
    except OSError:
        return False
    return True


def measure(pid: int, url: str, headers: list[str], options: argparse.Namespace) -> float:
    """Microseconds of processor time for one request."""
    load = [f"-c{options.connections}", f"-d{options.seconds}s", *headers, url]
    if "/full/" in url:
        # Warm up: allowances grow with demand, so in the first second every check goes to the store.
        run_wrk(*load)
    before = cpu_s(pid)
    output = run_wrk(*load)
    spent = cpu_s(pid) - before
    requests = next(int(line.split()[0]) for line in output.splitlines() if "requests in" in line)
    return spent / requests * 1e6


def p99_of(url: str) -> str:
    output = run_wrk("-c16", "-d8s", "--latency", url)
    return next(line.split()[1] for line in output.splitlines() if line.strip().startswith("99%"))


def run_wrk(*arguments: str) -> str:
    output = subprocess.run(["wrk", "-t1", *arguments], capture_output=True, text=True, check=True).stdout
    if "Non-2xx" in output or "Socket errors" in output:
        raise SystemExit(f"void: {output}")
    return output


def serve_aiohttp(port: int, backend: int) -> None:
    """The usual proxy: a ClientSession behind a web.Application, both streaming, on uvloop."""
    import uvloop

    logging.basicConfig(level=logging.INFO)  # turns the access log on, to standard error
    dropped = {"connection", "transfer-encoding", "content-length", "host", "keep-alive"}

    async def pass_on(request: web.Request) -> web.StreamResponse:
        headers = {name: value for name, value in request.headers.items() if name.lower() not in dropped}
        headers["X-Forwarded-For"] = request.remote or ""
        url = f"http://127.0.0.1:{backend}{request.rel_url}"
        body = request.content if request.body_exists else None
        async with request.app["session"].request(request.method, url, headers=headers, data=body) as answer:
            kept = {name: value for name, value in answer.headers.items() if name.lower() not in dropped}
            if answer.content_length is not None:
                return web.Response(status=answer.status, headers=kept, body=await answer.read())
            response = web.StreamResponse(status=answer.status, headers=kept)
            await response.prepare(request)
            async for piece in answer.content.iter_any():
                await response.write(piece)
            await response.write_eof()
            return response

    async def serve() -> None:
        app = web.Application()
        app.router.add_route("*", "/{rest:.*}", pass_on)
        connector = aiohttp.TCPConnector(limit=0)
        async with aiohttp.ClientSession(connector=connector, auto_decompress=False) as session:
            app["session"] = session
            runner = web.AppRunner(app)
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", port).start()
            await asyncio.Event().wait()

    uvloop.run(serve())


if __name__ == "__main__":
    sys.exit(main())
