"""10,000 clients with their own tokens ask at once, through the gateway and through nginx.

    python -m tests.bench.gateway_burst

All clients connect from one address, and then each sends one request. The gateway has one worker and the
guide's queue, and must look up every token in a store of one node during the first burst. nginx has the
tokens in its file, and no queue: it opens a connection to the backend for each running request. Exits with 1
unless every client of the gateway gets the backend's answer, within 512 MiB. Needs nginx.
"""

import argparse
import asyncio
import json
import re
import secrets
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from chaos.targets.local import free_ports
from kvstore.base.runtime.aio import run_on_best_loop
from kvstore.base.runtime.open_files import raise_limit
from tests.bench.gateway_rate import started
from tests.bench.processes import cpu_s
from tests.support.gateway_process import gateway
from tests.support.local_cluster import served_cluster

MARK_MIB = 512
ANSWER_S = 60
BODY = "from the backend"

_GATEWAY = """
store: ["{store}"]
backends:
  b:
    urls: ["http://127.0.0.1:{backend}"]
    concurrent: 50
    concurrent_per_caller: 10
    queue: {{length: 10000, wait: 10s}}
routes: [{{match: /*, backend: b, auth: token}}]
"""
_NGINX = """
master_process off; daemon off; pid {port}.pid; error_log stderr;
events {{ worker_connections {files}; multi_accept on; }}
http {{
  {more}
  server {{
    listen 127.0.0.1:{port} backlog=4096;
    location = /readyz {{ return 200; }}
    location / {{ {action} }}
  }}
}}
"""
_TOKENS = """
access_log access.log; map_hash_max_size 65536; map_hash_bucket_size 512;
map $http_authorization $is_unknown {{ default 1; {tokens} }}
upstream backend {{ server 127.0.0.1:{backend}; keepalive 256; }}
"""
_PASS_ON = (
    "if ($is_unknown) { return 401; } "
    'proxy_pass http://backend; proxy_http_version 1.1; proxy_set_header Connection "";'
)


def main() -> int:
    parser = argparse.ArgumentParser(description="A burst of clients with their own tokens, beside nginx.")
    parser.add_argument("--clients", type=int, default=10_000)
    parser.add_argument("--bursts", type=int, default=3)
    options = parser.parse_args()
    wanted = 2 * options.clients + 1000
    files = min(wanted, raise_limit(wanted) or wanted)
    if files < wanted:
        print(f"only {files:,} open files: nginx may need {wanted:,}")
    tokens = [secrets.token_hex(16) for _ in range(options.clients)]
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        backend, _ = stack.enter_context(nginx(directory, files, "access_log off;", f'return 200 "{BODY}";'))
        known = _TOKENS.format(backend=backend, tokens="\n".join(f'"Bearer {each}" 0;' for each in tokens))
        with nginx(directory, files, known, _PASS_ON) as (port, pid):
            measure("nginx", port, pid, tokens, options.bursts)
        [store] = stack.enter_context(served_cluster(directory / "store", nodes=1, shards=1)).client.values()
        import_tokens(directory, store, tokens)
        with gateway(directory, _GATEWAY.format(store=store, backend=backend)) as ours:
            if measure("gateway", ours.port, ours.process.pid, tokens, options.bursts):
                return 0
            print(ours.err.read_text())
    return 1


def measure(name: str, port: int, pid: int, tokens: list[str], bursts: int) -> bool:
    """Prints a line for each burst, and returns whether all met the mark."""
    is_met = True
    for number in range(1, bursts + 1):
        before_s = cpu_s(pid)
        outcomes, took_s = run_on_best_loop(burst(port, tokens))
        peak_mib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024
        costs = f"{took_s:5.2f} s, processor {cpu_s(pid) - before_s:5.2f} s, peak {peak_mib:4.0f} MiB"
        print(f"{name:7} burst {number}: {costs}, {dict(outcomes)}", flush=True)
        is_met &= outcomes["answered"] == len(tokens) and peak_mib <= MARK_MIB
    return is_met


async def burst(port: int, tokens: list[str]) -> tuple[Counter[str], float]:
    """Returns the outcomes, and the seconds from the first request to the last response."""
    with ExitStack() as stack:
        clients = []
        for at in range(0, len(tokens), 500):  # fewer than a listen backlog holds
            opening = (asyncio.open_connection("127.0.0.1", port) for _ in tokens[at : at + 500])
            clients += await asyncio.gather(*opening)
        began_s = time.monotonic()
        for (_, writer), token in zip(clients, tokens, strict=True):
            request = f"GET /x HTTP/1.1\r\nHost: shop\r\nAuthorization: Bearer {token}\r\n\r\n"
            stack.enter_context(closing(writer)).write(request.encode())
        outcomes = await asyncio.gather(*(outcome_of(reader) for reader, _ in clients))
        return Counter(outcomes), time.monotonic() - began_s


async def outcome_of(reader: asyncio.StreamReader) -> str:
    try:
        async with asyncio.timeout(ANSWER_S):
            head = (await reader.readuntil(b"\r\n\r\n")).decode()
            body = (await reader.readexactly(int(re.search(r"Content-Length: (\d+)", head)[1]))).decode()
    except (OSError, asyncio.IncompleteReadError) as error:
        return type(error).__name__
    if body == BODY:
        return "answered"
    return json.loads(body)["code"] if "problem+json" in head else head.split()[1]


def import_tokens(directory: Path, store: str, tokens: list[str]) -> None:
    keys = [{"api_key": each, "allowed_routes": ["/*"], "rate_limit": 100} for each in tokens]
    (file := directory / "keys.json").write_text(json.dumps(keys))
    command = [sys.executable, "-m", "kvstore.cli", "--endpoints", store, "gateway", "token", "import"]
    subprocess.run([*command, str(file)], check=True, stdout=subprocess.DEVNULL)


@contextmanager
def nginx(directory: Path, files: int, more: str, action: str) -> Iterator[tuple[int, int]]:
    """Runs nginx as one process. Yields its port and its process id."""
    [port] = free_ports(1)
    file = directory / f"{port}.conf"
    file.write_text(_NGINX.format(port=port, files=2 * files, more=more, action=action))
    command = ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(file)]
    with started(command, directory, port, port) as process:
        yield port, process.pid


if __name__ == "__main__":
    sys.exit(main())
