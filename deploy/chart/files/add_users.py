"""Makes the generated tokens of backups, gateways and Prometheus valid: add_users.py KEY...

The variable TOKEN_KEY has each token. Without it the cluster has no generated credentials, and needs no user.

Each token is added once, so that a revoked one stays revoked. A role without grants, named after the token's
id, records that. The user's name would not do: a restore or a mirror may bring it from another cluster.

It imports nothing of kvstore, because the chart may be used with another release's image.
"""

import json
import os
import signal
import ssl
import sys
import time
from hashlib import sha256
from http.client import HTTPException, HTTPSConnection
from itertools import cycle

GRANTS = {"backup": ["backup"], "gateway": ["gateway", "limit"], "metrics": ["metrics"]}
ANSWER_S = 10
AGAIN_S = 1


def add(token: str, grants: list[str]) -> None:
    token_id = token.removeprefix("kv_").rpartition("_")[0]
    user = token_id.rpartition(".")[0]
    if ask("GET", f"/v1/roles/{token_id}"):
        sys.stderr.write(f"the token {token_id} was added before\n")
        return
    tokens = {token_id: sha256(token.encode()).hexdigest()}
    if ask("GET", f"/v1/users/{user}"):
        ask("POST", f"/v1/users/{user}", {"tokens": tokens})
    else:
        if not ask("GET", f"/v1/roles/{user}"):
            ask("PUT", f"/v1/roles/{user}", {"grants": grants})
        ask("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": tokens})
    ask("PUT", f"/v1/roles/{token_id}", {"grants": []})
    sys.stderr.write(f"the user {user} has the token {token_id}\n")


def ask(method: str, path: str, body: object = None) -> bool:
    """Waits for the cluster. Exits if that refuses. Returns False if a GET finds nothing."""
    context, logged = trusting(os.environ["KVCTL_CA"]), set()
    headers = {"Authorization": f"Bearer {os.environ['KVCTL_TOKEN'].strip()}"}
    endpoints = cycle(os.environ["KVCTL_ENDPOINTS"].split(","))
    while True:
        endpoint = next(endpoints)
        connection = HTTPSConnection(endpoint.removeprefix("https://"), timeout=ANSWER_S, context=context)
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            if response.status < 300 or (method, response.status) == ("GET", 404):
                return response.status < 300
            problem = f"{endpoint}{path}: {response.read().decode()}"
            if response.status < 500 and response.status != 429:
                sys.exit(problem)
        except (OSError, HTTPException) as error:
            problem = f"{endpoint}: {error}"
        finally:
            connection.close()
        if problem not in logged:
            sys.stderr.write(f"waiting: {problem}\n")
            logged.add(problem)
        time.sleep(AGAIN_S)


def trusting(ca: str) -> ssl.SSLContext:
    """Accepts the CAs that curl and Go accept. Python's default context is stricter."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(ca)
    return context


if __name__ == "__main__":
    # The first process of a container ignores the signals that it does not handle.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    for key in sys.argv[1:]:
        if token := os.environ.get(f"TOKEN_{key.upper()}", "").strip():
            add(token, GRANTS[key])
