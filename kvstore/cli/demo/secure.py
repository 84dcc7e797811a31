"""For `demo --secure`: the demo's own certificates, and an administrator."""

import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from kvstore.cli.security import authority
from kvstore.cli.security.access import FIRST_ADMIN, new_token
from kvstore.client import Client
from kvstore.errors import KvError

DAYS: Final = 30
POLL_S: Final = 0.1
SETTINGS: Final = """tls:
  client: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
  peer: {certificate: "certs/{node}.crt", key: "certs/{node}.key", ca: certs/ca.crt}
"""


class DemoSecurity:
    def __init__(self, directory: Path, cluster: str, nodes: Iterable[str]) -> None:
        """Creates the certificate files that `SETTINGS` refers to, in `directory` beside cluster.yaml."""
        pairs = {"ca": authority.make_ca(cluster, DAYS)}
        for node in nodes:
            pairs[node] = authority.issue(*pairs["ca"], node, DAYS, ("127.0.0.1", "localhost"))
        place = directory / "certs"
        place.mkdir()
        for name, (certificate, key) in pairs.items():
            (place / f"{name}.crt").write_bytes(certificate)
            (place / f"{name}.key").touch(mode=0o600)
            (place / f"{name}.key").write_bytes(key)
        self.ca = place / "ca.crt"
        self.token, self._hashes = new_token(FIRST_ADMIN)

    def enable_authentication(self, endpoints: Sequence[str], timeout_s: float) -> None:
        """Turns authentication on. Raises KvError if that does not succeed within `timeout_s`."""
        body = {"mode": "on", "admin": {"name": FIRST_ADMIN, "tokens": self._hashes}}
        until = time.monotonic() + timeout_s
        with Client(*endpoints, timeout=timeout_s, tls=str(self.ca), token=self.token) as client:
            while True:
                try:
                    client.fetch("PUT", "/v1/auth", body)
                    return
                except KvError:
                    # Retry: the cluster has only just started, and some nodes may not have registered yet.
                    if time.monotonic() > until:
                        raise
                time.sleep(POLL_S)

    def variables(self) -> dict[str, str]:
        """Returns the environment variables that kvctl needs for this cluster."""
        return {"KVCTL_CA": str(self.ca), "KVCTL_TOKEN": self.token}
