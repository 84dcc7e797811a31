"""Prints the zone of a machine, which Kubernetes does not pass on to its pods: find_zone.py MACHINE LABEL

The answer is saved on the volume, so that a node can restart while the API server is down.
"""

import json
import os
import ssl
import sys
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
SAVED = Path("/data/zone")
ANSWER_S = 10


def ask(machine: str, label: str) -> str:
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
    context = trusting(ACCOUNT / "ca.crt")
    connection = HTTPSConnection(host, port, timeout=ANSWER_S, context=context)
    token = (ACCOUNT / "token").read_text().strip()
    connection.request("GET", f"/api/v1/nodes/{machine}", headers={"Authorization": f"Bearer {token}"})
    response = connection.getresponse()
    if response.status != 200:
        raise OSError(f"the API server answers {response.status} {response.reason}")
    if not (zone := json.load(response)["metadata"].get("labels", {}).get(label)):
        raise OSError(f"expected the label {label} on it")
    return str(zone)


def trusting(ca: Path) -> ssl.SSLContext:
    """Accepts the CAs that curl and Go accept. Python's default context is stricter."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(ca)
    return context


if __name__ == "__main__":
    zone = saved = SAVED.read_text() if SAVED.exists() else ""
    try:
        if (zone := ask(*sys.argv[1:])) != saved:
            SAVED.write_text(zone)
    except (OSError, HTTPException) as error:
        sys.stderr.write(f"store.zones: cannot read or save the zone of machine {sys.argv[1]}: {error}\n")
    sys.stdout.write(zone)
    sys.exit(not zone)
