"""For `demo --gateway`: an API gateway in front of a sample service, and a token for the gateway."""

import json
import socket
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from kvstore.base.children import command_for
from kvstore.cli.apps.gateway import new_token
from kvstore.cli.demo.secure import DemoSecurity
from kvstore.client import Client
from kvstore.gateway import passport
from kvstore.server import background

PORTS = (8080, 8081)
ROUTE = "/api/v1/*"
PASSPORT_KEYS = "demo:only-for-this-demo"
STOP_S = 2.0
"""The time between SIGTERM and SIGKILL. It cuts short the gateway's wait for load balancers, of which a demo
has none."""


class DemoGateway:
    """Starts the sample service and the gateway process. The caller waits until the gateway is ready."""

    def __init__(self, directory: Path, endpoints: str, security: DemoSecurity | None) -> None:
        self._service = ThreadingHTTPServer(("127.0.0.1", 0), _Service)
        self._thread = threading.Thread(target=self._service.serve_forever, args=(0.1,), daemon=True)
        self._thread.start()
        self._claim = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        port, admin = PORTS if background.try_claim(PORTS, self._claim) else background.free_ports(2)
        self.id = "gateway"
        self.endpoint = f"127.0.0.1:{admin}"
        """The gateway's admin address, which serves `/readyz`."""
        self.url = f"http://127.0.0.1:{port}"
        self.token = ""
        self.log = directory / "gateway.log"
        self._endpoints = endpoints
        self._ca = None if security is None else str(security.ca)
        self._store_token = None if security is None else security.token
        self.process: subprocess.Popen[bytes] = background.start(
            command_for("kvstore.gateway"),
            self.log,
            {
                "KVGATEWAY_LISTEN": f"127.0.0.1:{port}",
                "KVGATEWAY_ADMIN": self.endpoint,
                "KVGATEWAY_STORE": endpoints,
                "KVGATEWAY_STORE_TLS_CA": self._ca or "",
                "KVGATEWAY_STORE_TOKEN": self._store_token or "",
                "KVGATEWAY_ROUTES": f"{ROUTE}=http://127.0.0.1:{self._service.server_port}",
                "KVGATEWAY_PASSPORT_KEYS": PASSPORT_KEYS,
            },
        )

    def make_token(self, timeout_s: float) -> None:
        with Client(self._endpoints, timeout=timeout_s, tls=self._ca, token=self._store_token) as client:
            self.token, _ = new_token(client, [ROUTE], "100/minute", None)

    @property
    def example(self) -> str:
        return f"curl -H 'Authorization: Bearer {self.token}' {self.url}/api/v1/hello"

    def stop(self) -> None:
        background.end([self.process], STOP_S)
        self._service.shutdown()
        self._service.server_close()
        self._claim.close()


class _Service(BaseHTTPRequestHandler):
    """The sample service. It echoes each request, with the caller that the gateway authenticated."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            claims = passport.read(self.headers["X-Passport"] or "", keys=PASSPORT_KEYS, now_s=time.time())  # noqa: TID251
        except passport.NoPassport:
            claims = {}
        content = {
            "method": self.command,
            "path": self.path,
            "who": claims.get("sub"),
            "body": body.decode(errors="replace"),
        }
        answer = json.dumps(content, ensure_ascii=False).encode() + b"\n"
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def log_message(self, format: str, *args: object) -> None: ...
