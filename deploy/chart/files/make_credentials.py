"""Creates the Secret with the CA and the tokens of a new cluster. Exits with 1, and says why, if the cluster
exists but is open, or lacks its credentials.

    make_credentials.py NAME NODES_SERVICE CERTIFICATES

CERTIFICATES is `generated`, or `own` if store.tls.secret names them.

It imports nothing of kvstore, because the chart may be used with another release's image.
"""

import json
import os
import re
import secrets
import ssl
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
PORT = 7401
ANSWER_S = 10
AGAIN_S = 1
PATIENCE_S = 60
"""A new pod's network may refuse connections at first."""
USERS = {"admin": "admin", "backup": "chart-backup", "gateway": "chart-gateway", "metrics": "chart-metrics"}
"""By the keys of their tokens in the Secret."""
KEEP_OPEN = (
    "To keep it open to every pod, set store.insecure=true. To close it, see 'Secure an open release' in the "
    "manual. Nothing was changed."
)


def prepare(name: str, service: str, certificates: str) -> str:
    """Returns the problem, if there is one."""
    secret = f"{name}-credentials"
    claims = {
        found[1]: each
        for each in ask("GET", "persistentvolumeclaims")["items"]
        if (found := re.fullmatch(rf"data-({re.escape(name)}-\d+)", each["metadata"]["name"]))
    }
    with ThreadPoolExecutor() as pool:
        if any(pool.map(serves_strangers, (f"{pod}.{service}" for pod in claims))):
            return f"The cluster has no authentication. {KEEP_OPEN}"
    if ask("GET", f"secrets/{secret}"):
        return ""
    if not any(map(has_data, claims.values())):
        metadata = {"name": secret, "labels": {"app.kubernetes.io/name": "kvstore"}}
        ask("POST", "secrets", {"metadata": metadata, "stringData": generated(name)})
    elif certificates == "generated":
        return (
            f"The volumes data-{name}-* belong to a cluster, but there is no Secret {secret}, and only a new "
            f"cluster gets credentials. If it had that Secret, put it back. Otherwise it is open. "
            f"{KEEP_OPEN}"
        )
    return ""


def has_data(claim: dict[str, Any]) -> bool:
    """The StatefulSet labels the claims that it creates, and a copy names its source. Other claims were
    prepared for a new cluster."""
    labels, spec = claim["metadata"].get("labels", {}), claim.get("spec", {})
    is_copy = bool(spec.get("dataSource") or spec.get("dataSourceRef"))
    return is_copy or labels.get("app.kubernetes.io/component") == "store"


def generated(cluster: str) -> dict[str, str]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as place:
        subprocess.run(["kvctl", "cert", "ca", "--cluster", cluster, "--dir", place], check=True)
        authority = {file: Path(place, file).read_text() for file in ("ca.crt", "ca.key")}
    return authority | {
        key: f"kv_{user}.{secrets.token_hex(4)}_{secrets.token_hex(20)}" for key, user in USERS.items()
    }


def serves_strangers(host: str) -> bool:
    """No secret is sent, so any certificate will do."""
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    for connection in (
        HTTPSConnection(host, PORT, timeout=ANSWER_S, context=anybody),
        HTTPConnection(host, PORT, timeout=ANSWER_S),
    ):
        try:
            connection.request("GET", "/v1/auth")
            return connection.getresponse().status == 200
        except OSError, HTTPException:
            continue
        finally:
            connection.close()
    return False


def ask(method: str, path: str, body: object = None) -> Any:
    """Asks the API server about this namespace. Returns None for an object that does not exist."""
    end_s = time.monotonic() + PATIENCE_S
    while True:
        try:
            status, answer = send(method, path, body)
        except OSError, HTTPException:
            if time.monotonic() > end_s:
                raise
        else:
            # A POST conflicts with an earlier try whose answer was lost.
            if (method, status) in (("GET", 404), ("POST", 409)):
                return None
            if status < 300:
                return json.loads(answer)
            if (status < 500 and status != 429) or time.monotonic() > end_s:
                raise OSError(f"{method} {path}: {status} {answer.decode()}")
        time.sleep(AGAIN_S)


def send(method: str, path: str, body: object) -> tuple[int, bytes]:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    context = trusting(ACCOUNT / "ca.crt")
    namespace, token = ((ACCOUNT / file).read_text().strip() for file in ("namespace", "token"))
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with closing(HTTPSConnection(host, port, timeout=ANSWER_S, context=context)) as connection:
        connection.request(
            method, f"/api/v1/namespaces/{namespace}/{path}", json.dumps(body) if body else None, headers
        )
        response = connection.getresponse()
        return response.status, response.read()


def trusting(ca: Path) -> ssl.SSLContext:
    """Accepts the CAs that curl and Go accept. Python's default context is stricter."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(ca)
    return context


if __name__ == "__main__":
    try:
        sys.exit(prepare(*sys.argv[1:]) or 0)
    except (OSError, HTTPException) as error:
        sys.exit(f"This Job needs the API server, to look for the cluster's credentials: {error}")
