"""Request smuggling: the backend sees exactly the requests that the gateway authorized.

The tests send raw bytes. nginx and gunicorn are the backends, and log the requests that they read.
"""

import json
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from urllib.parse import unquote_to_bytes

import pytest

from chaos.targets.local import free_ports
from tests.support.gateway import RunningGateway, gateway
from tests.support.http_socket import status_of
from tests.support.processes import until

FORGED = (
    "X-Passport",
    "X-Proxy-State",
    "X-Real-IP",
    "X-Forwarded-For",
    "Forwarded",
    "X-HTTP-Method-Override",
    "X-Original-URL",
    "X-Rewrite-URL",
    "Proxy",
)
"""The gateway's own headers, and headers by which some servers override the address, method or path."""

NGINX = """
daemon off; master_process off; pid {directory}/pid; error_log {directory}/errors;
events {{}}
http {{
  log_format seen escape=json '{{"method":"$request_method","target":"$request_uri","path":"$uri",'
    '"body":"$request_body","fields":{{{fields}}}}}';
  client_body_temp_path {directory}/body;
  proxy_temp_path {directory}/proxy;
  fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi;
  scgi_temp_path {directory}/scgi;
  underscores_in_headers on;
  server {{
    listen 127.0.0.1:{port};
    access_log {directory}/seen seen;
    # Only what is passed on has its body read.
    location / {{ proxy_pass http://127.0.0.1:{behind}; }}
  }}
  server {{ listen 127.0.0.1:{behind}; access_log off; location / {{ return 200 ok; }} }}
}}
"""

GUNICORN = """
import json

def app(environ, start_response):
    seen = {
        "method": environ["REQUEST_METHOD"],
        "target": environ["RAW_URI"],
        "path": environ["PATH_INFO"],
        "body": environ["wsgi.input"].read().decode("latin-1"),
        "fields": {name: environ.get("HTTP_" + name.upper().replace("-", "_"), "") for name in %r},
    }
    with open("seen", "a") as log:
        log.write(json.dumps(seen) + "\\n")
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
"""


class Seen:
    def __init__(self, url: str, log: Path) -> None:
        self.url = url
        self._log = log

    def requests(self) -> list[dict]:
        """The requests, except the test's readiness probes."""
        found = [json.loads(line) for line in self._log.read_text("latin-1").split("\n")[:-1]]
        return [each for each in found if each["target"] != "/"]


@contextmanager
def nginx(directory: Path) -> Iterator[Seen]:
    if shutil.which("nginx") is None:
        pytest.skip("needs nginx")
    port, behind = free_ports(2)
    fields = ",".join(f'"{name}":"$http_{name.lower().replace("-", "_")}"' for name in FORGED)
    file = directory / "nginx.conf"
    file.write_text(NGINX.format(directory=directory, port=port, behind=behind, fields=fields))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", str(directory), "-c", str(file)]) as process:
        try:
            until(lambda: answers(port))
            yield Seen(f"http://127.0.0.1:{port}", directory / "seen")
        finally:
            process.terminate()


@contextmanager
def gunicorn(directory: Path) -> Iterator[Seen]:
    (directory / "app.py").write_text(GUNICORN % (FORGED,))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, handle = listener.getsockname()[1], listener.fileno()
        command = [sys.executable, "-m", "gunicorn", "app:app", "-k", "sync", "-b", f"fd://{handle}"]
        command += ["--log-level", "critical"]
        with subprocess.Popen(command, cwd=directory, pass_fds=[handle]) as process:
            try:
                until(lambda: answers(port))
                yield Seen(f"http://127.0.0.1:{port}", directory / "seen")
            finally:
                process.terminate()


def answers(port: int) -> bool:
    connection = HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request("GET", "/")
        return connection.getresponse().status == 200
    except OSError:
        return False
    finally:
        connection.close()


@pytest.fixture(params=[nginx, gunicorn], ids=["nginx", "gunicorn"])
def seen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Seen]:
    start: Callable[[Path], Iterator[Seen]] = request.param
    with start(tmp_path) as running:
        yield running


def config(seen: Seen) -> str:
    return f"""
backends: {{b: {{urls: ['{seen.url}'], timeout: 20s, breaker: {{failures: 100000}}}}}}
routes:
  - {{match: /open/*, backend: b, auth: none}}
  - {{match: /closed/*, backend: b, auth: token}}
"""


async def ask(running: RunningGateway, sent: bytes) -> int:
    """The status of the first answer, 0 for none."""
    answer = await running.exchange(sent, half_close=True)
    return status_of(answer) if answer else 0


def compare(running: RunningGateway, seen: Seen) -> None:
    """Assert that the backend read exactly the requests that the gateway let through."""
    authorized = [call for call in running.calls if call.status == 200]
    until(lambda: len(seen.requests()) >= len(authorized))
    for call, found in zip(authorized, seen.requests(), strict=True):
        assert (found["method"], found["target"]) == (call.method, call.path + call.query)
        assert found["path"].encode("latin-1") == unquote_to_bytes(call.path)
        assert found["body"].encode("latin-1") == call.body
        assert call.route == "/open/*"
        assert found["fields"].pop("X-Forwarded-For") == "127.0.0.1"
        assert "forged" not in json.dumps(found["fields"])


HOST = b"Host: x\r\n"
HIDDEN = b"GET /closed/secret HTTP/1.1\r\nHost: x\r\nX-Passport: forged\r\n\r\n"
"""The request that a caller without a token tries to smuggle to the backend."""
CHUNKED = b"Transfer-Encoding: chunked\r\n"

FORMS = {
    "length and chunks": (b"Content-Length: 5\r\n" + CHUNKED, b"0\r\n\r\n", 400),
    "chunks and length": (CHUNKED + b"Content-Length: 4\r\n", b"0\r\n\r\n", 400),
    "two lengths": (b"Content-Length: 0\r\nContent-Length: 74\r\n", b"", 400),
    "a list of lengths": (b"Content-Length: 0, 74\r\n", b"", 400),
    "a signed length": (b"Content-Length: +0\r\n", b"", 400),
    "a length that looks octal": (b"Content-Length: 010\r\n", b"12345678ab", 200),
    "a blank before the colon": (b"Content-Length : 74\r\n", b"", 400),
    "an unknown coding": (b"Transfer-Encoding: xchunked\r\n", b"0\r\n\r\n", 400),
    "a quoted coding": (b'Transfer-Encoding: "chunked"\r\n', b"0\r\n\r\n", 400),
    "a coding behind a tab": (b"Transfer-Encoding:\tchunked\r\n", b"0\r\n\r\n", 200),
    "a folded coding": (b"Transfer-Encoding:\r\n chunked\r\n", b"0\r\n\r\n", 400),
    "two codings": (CHUNKED + b"Transfer-Encoding: identity\r\n", b"0\r\n\r\n", 400),
    "a coding that Connection names": (b"Connection: Transfer-Encoding\r\n" + CHUNKED, b"0\r\n\r\n", 200),
    "a length that Connection names": (b"Connection: Content-Length\r\nContent-Length: 3\r\n", b"abc", 200),
    "a body that looks like a request": (b"Content-Length: %d\r\n" % len(HIDDEN), HIDDEN, 200),
    "a chunk that does": (CHUNKED, b"%x\r\n%b\r\n0\r\n\r\n" % (len(HIDDEN), HIDDEN), 200),
    "a line feed in an extension": (CHUNKED, b"2;\nxx\r\n0\r\n\r\n", 400),
    "a chunk longer than it says": (CHUNKED, b"2\r\nabc0\r\n\r\n", 400),
    "a negative chunk": (CHUNKED, b"-1\r\n\r\n0\r\n\r\n", 400),
    "fields behind the body": (CHUNKED, b"0\r\nX-Passport: forged\r\nContent-Length: 74\r\n\r\n", 200),
    "a bare line feed": (b"A: b\nX-Passport: forged\r\n", b"", 400),
    "a bare carriage return": (b"A: b\rX-Passport: forged\r\n", b"", 400),
    "a head that ends early": (b"\n", b"", 400),
    "an upgrade": (b"Connection: Upgrade\r\nUpgrade: h2c\r\nHTTP2-Settings: AA\r\n", b"", 200),
    "an expectation": (b"Expect: 100-continue\r\nContent-Length: 2\r\n", b"ok", 200),
    "another host": (b"Host: y\r\n", b"", 400),
}


async def test_no_request_hides_in_another(seen: Seen) -> None:
    async with gateway(config(seen)) as running:
        for method in (b"POST", b"GET"):
            for name, (more, body, status) in FORMS.items():
                sent = method + b" /open HTTP/1.1\r\n" + HOST + more + b"\r\n" + body
                assert (name, await ask(running, sent + HIDDEN)) == (name, status)
        assert await ask(running, b"POST /open HTTP/1.0\r\n" + CHUNKED + b"\r\n0\r\n\r\n" + HIDDEN) == 400
        assert await ask(running, b"GET /open\r\n\r\n" + HIDDEN) == 400
        assert await ask(running, b"GET /open/last HTTP/1.1\r\n" + HOST + b"\r\n") == 200
        compare(running, seen)


TARGETS = {
    b"/open/%61%2Db?q=%2e%2e/": 200,
    b"/open/%252e%252e/closed": 200,
    b"/open/%c0%ae%c0%ae/closed": 200,
    b"/open/a%20b%0d%0aX:y": 200,
    b"/open/a%3Fb%23c": 200,
    b"http://elsewhere/open/x": 200,
    b"/open/../closed": 400,
    b"/open/%2e%2E/closed": 400,
    b"/open/.%2e/closed": 400,
    b"/open/..%2fclosed": 400,
    b"/open/..%5cclosed": 400,
    b"/open/..\\closed": 400,
    b"/open/..;/closed": 400,
    b"/open;/../closed": 400,
    b"/open//closed": 400,
    b"//closed": 400,
    b"/open/%00": 400,
    b"/open/%": 400,
    b"/open#/closed": 400,
    b"/open/\x80": 400,
    b"/open/\t/closed": 400,
    b"open": 400,
    b"*": 400,
    b"http://x@y/open": 400,
    b"/closed/x": 401,
    b"/%63losed/x": 401,
    b"http://x/closed": 401,
    b"/Open": 404,
}


async def test_backends_see_the_path_that_was_authorized(seen: Seen) -> None:
    async with gateway(config(seen)) as running:
        for target, status in TARGETS.items():
            found = await ask(running, b"GET " + target + b" HTTP/1.1\r\n" + HOST + b"\r\n")
            assert (target, found) == (target, status)
        compare(running, seen)


@pytest.mark.slow
async def test_callers_cannot_speak_for_the_gateway(seen: Seen) -> None:
    async with gateway(config(seen), environment={"KVGATEWAY_PASSPORT_KEYS": f"a:{'k' * 16}"}) as running:
        for name in FORGED:
            for form in (name, name.lower(), name.upper(), name.replace("-", "_"), name.replace("-", "_", 1)):
                for connection in (b"", b"Connection: " + name.encode() + b"\r\n"):
                    field = form.encode() + b": forged\r\n"
                    sent = b"GET /open HTTP/1.1\r\n" + HOST + field + connection + field + b"\r\n"
                    assert (form, await ask(running, sent)) == (form, 200)
        compare(running, seen)


PIECES = (
    *(b"", b"\r", b"\n", b"\r\n", b"\r\n\r\n", b"\0", b" ", b"\t", b"\x0b", b"\x80", b":", b",", b"?"),
    *(b"%2e%2e/", b"%2f", b"../", b"//", b"0\r\n\r\n", CHUNKED, b"Content-Length: 3\r\n", HIDDEN),
    *(b"X_Passport: forged\r\n", b"Connection: host\r\n"),
)


@pytest.mark.slow
async def test_damaged_requests_are_read_alike(seen: Seen) -> None:
    """Valid requests, with pieces inserted, removed and duplicated at random positions."""
    rng = Random(18)
    valid = (
        b"GET /open/a?b HTTP/1.1\r\nHost: x\r\nA: b\r\n\r\n",
        b"POST /open/a HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nA: b\r\n\r\nabc",
        b"POST /open/a HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
    )
    async with gateway(config(seen)) as running:
        for _ in range(300):
            sent = rng.choice(valid) + rng.choice(valid)
            for _ in range(rng.randint(1, 3)):
                ends = [at for at in range(len(sent)) if sent[at - 1 : at] in (b"", b"\n", b" ")]
                at = rng.choice(ends) if rng.random() < 0.6 else rng.randrange(len(sent))
                sent = sent[:at] + rng.choice(PIECES) + sent[at + rng.choice((0, 0, 0, 1, 2)) :]
            await ask(running, sent)
        assert await ask(running, valid[0]) == 200
        assert len(running.calls) > 100
        compare(running, seen)
