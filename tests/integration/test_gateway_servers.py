"""The gateway between real servers: nginx in front, with its default of HTTP/1.0, and gunicorn behind."""

import json
import os
import shutil
import signal
import socket
import ssl
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from http.client import HTTPConnection, HTTPResponse, IncompleteRead

import pytest

from chaos.targets.local import free_ports
from tests.support.balancers import balancing
from tests.support.certificates import Certificates
from tests.support.gateway_process import WAIT_S, exchange, gateway

pytestmark = pytest.mark.slow

APP = """
import os, time

def app(request, start):
    path = request["PATH_INFO"]
    if path == "/photos":
        start("413 Content Too Large", [("Content-Length", "8")])
        yield b"too much"
        return
    if path == "/ads":
        time.sleep(3600)
    start("200 OK", [])
    yield b"[1,"
    while path != "/whole" and not os.path.exists("dies"):
        time.sleep(0.02)
    assert path == "/whole"
    yield b"2]"
"""
CONFIG = """
auth: none
backends: {{app: {{urls: ["{url}"], timeout: 1h, concurrent: 4, {trust}}}}}
routes: [{{match: /stalls, backend: app, timeout: 3s}}, {{match: /*, backend: app}}]
pages:
  /home: {{budget: 100ms, sections: {{ads: {{backend: app, path: /ads, fallback: []}}}}}}
"""
NGINX = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
  access_log off; client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp;
  uwsgi_temp_path tmp; scgi_temp_path tmp; client_max_body_size 0; proxy_buffering off;
  server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {url}; proxy_http_version 1.0; }} }}
}}
"""


@pytest.fixture(params=["http", "https"])
def scheme(request):
    return request.param


@contextmanager
def site(directory, scheme):
    """Yields nginx's port and the gateway. Both of the gateway's sides use `scheme`."""
    if shutil.which("nginx") is None:
        pytest.skip("nginx is not installed")
    front, back = free_ports(2)
    (directory / "app.py").write_text(APP)
    gunicorn = [sys.executable, "-m", "gunicorn", "app:app", f"--chdir={directory}", f"-b127.0.0.1:{back}"]
    gunicorn += ["--workers=4", "--graceful-timeout=0", "--timeout=0"]
    own = trust = ""
    if scheme == "https":
        made = Certificates(directory / "certs")
        made.node("gw")
        gunicorn += [f"--certfile={made.directory}/gw.crt", f"--keyfile={made.directory}/gw.key"]
        own, trust = "tls: {certificate: certs/gw.crt, key: certs/gw.key}", f"tls: {{ca: {made.ca}}}"
    config = own + CONFIG.format(url=f"{scheme}://127.0.0.1:{back}", trust=trust)
    with balancing(gunicorn, back, directory / "gunicorn.log"), gateway(directory, config) as running:
        (directory / "nginx.conf").write_text(
            NGINX.format(port=front, url=f"{scheme}://127.0.0.1:{running.port}")
        )
        nginx = ["nginx", "-e", "stderr", "-p", str(directory), "-c", "nginx.conf"]
        with balancing(nginx, front, directory / "nginx.log"):
            assert exchange(front, "GET", "/whole", {}) == (200, b"[1,2]")
            yield front, running


def test_a_download_looks_cut_if_it_stalls_or_its_backend_or_gateway_dies(tmp_path, scheme):
    dies = tmp_path / "dies"
    with site(tmp_path, scheme) as (front, running):
        cuts = [("/stalls", lambda: None), ("/file", dies.touch)]
        if scheme == "http":  # a killed process leaves only a reset, which nginx ignores under TLS
            cuts.append(("/file", running.process.kill))
        for path, cut in cuts:
            with closing(HTTPConnection("127.0.0.1", front, timeout=WAIT_S)) as caller:
                dies.unlink(missing_ok=True)
                caller.request("GET", path)
                answer = caller.getresponse()
                assert answer.read(3) == b"[1,"
                cut()
                with pytest.raises(IncompleteRead):
                    answer.read()


def test_large_uploads_get_the_backends_early_answer(tmp_path, scheme):
    with site(tmp_path, scheme) as (front, _):
        for mebibytes in (1, 7, 20) * 4:
            with closing(HTTPConnection("127.0.0.1", front, timeout=WAIT_S)) as caller:
                caller.request("POST", "/photos", bytes(mebibytes << 20))
                answer = caller.getresponse()
                assert (answer.status, answer.read()) == (413, b"too much")


def test_a_slow_optional_section_leaves_workers_to_the_routes(tmp_path):
    with site(tmp_path, "http") as (front, _):
        for _ in range(8):
            assert json.loads(exchange(front, "GET", "/home", {})[1])["sections"]["ads"]["data"] == []
        assert exchange(front, "GET", "/whole", {}) == (200, b"[1,2]")


@contextmanager
def answered_and_reset(directory, scheme, request, answer, more=b"", is_ended=False):
    """Yields the response. The gateway finds `more` of the request, the backend's `answer` and its
    reset all at once, as a busy one does."""
    made = Certificates(directory / "certs")
    made.node("b")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made.directory / "b.crt", made.directory / "b.key")
    with socket.create_server(("127.0.0.1", 0)) as listening, ThreadPoolExecutor() as threads:
        listening.settimeout(WAIT_S)
        url = f"{scheme}://127.0.0.1:{listening.getsockname()[1]}"
        config = CONFIG.format(url=url, trust=f"tls: {{ca: {made.ca}}}" if scheme == "https" else "")
        with (
            gateway(directory, config) as running,
            socket.create_connection(("127.0.0.1", running.port), WAIT_S) as caller,
        ):
            threads.submit(caller.sendall, request)
            served = listening.accept()[0]
            served.settimeout(WAIT_S)
            served.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            served.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with context.wrap_socket(served, server_side=True) if scheme == "https" else served as served:
                assert any(each.endswith(request[-1:]) for each in iter(lambda: served.recv(1 << 20), b""))
                running.process.send_signal(signal.SIGSTOP)
                os.waitpid(running.process.pid, os.WUNTRACED)
                caller.sendall(more)
                served.sendall(answer)
                if is_ended:
                    served.shutdown(socket.SHUT_WR)
            running.process.send_signal(signal.SIGCONT)
            with closing(HTTPResponse(caller)) as response:
                response.begin()
                yield response


def test_an_early_answer_is_read_after_a_write_has_failed(tmp_path, scheme):
    request = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 20000000\r\n\r\n" + bytes(9 << 20) + b"\xff"
    answer = b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno"
    with answered_and_reset(tmp_path, scheme, request, answer, bytes(30_000)) as response:
        assert (response.status, response.read()) == (413, b"no")


def test_an_answer_without_a_length_that_ends_by_a_reset_looks_cut(tmp_path, scheme):
    request, answer = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.0 200 OK\r\n\r\nhalf"
    with answered_and_reset(tmp_path, scheme, request, answer) as response, pytest.raises(IncompleteRead):
        response.read()


@pytest.mark.parametrize("is_ended", [True, False])
def test_an_early_answer_without_a_length_is_whole_if_it_ended_before_the_reset(tmp_path, scheme, is_ended):
    request = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 20000000\r\n\r\n" + bytes(9 << 20) + b"\xff"
    answer = b"HTTP/1.0 401 Unauthorized\r\n\r\nlog in"
    with (
        answered_and_reset(tmp_path, scheme, request, answer, bytes(30_000), is_ended) as response,
        nullcontext() if is_ended else pytest.raises(IncompleteRead),
    ):
        assert (response.status, response.read()) == (401, b"log in")
