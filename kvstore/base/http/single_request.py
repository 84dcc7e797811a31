"""One blocking HTTP request to one node, without retries or failover: for probes, joins and scrapes."""

import http.client
import json
import ssl
from contextlib import closing
from typing import Any, NamedTuple

from kvstore.base.tcp.dial import LookUp, dial, patient_look_up

BODY_BYTES_MAX = 64 << 20


class NodeResponse(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes
    local_host: str
    """This machine's own IP address on the connection to the node."""


def request_once(
    address: tuple[str, int],
    path: str,
    timeout_s: float,
    *,
    method: str = "GET",
    document: Any = None,
    tls: ssl.SSLContext | None = None,
    token: str | None = None,
    look_up: LookUp = patient_look_up,
) -> NodeResponse:
    """Sends a request, with `document` as its JSON body. Raises OSError, also if the response is not HTTP."""
    headers = {} if document is None else {"Content-Type": "application/json"}
    if token is not None:
        headers["Authorization"] = f"Bearer {token}"
    try:
        # Use http.client, not urllib: urllib would go through a proxy set in the environment.
        with closing(
            http.client.HTTPConnection(*address, timeout=timeout_s)
            if tls is None
            else http.client.HTTPSConnection(*address, timeout=timeout_s, context=tls)
        ) as connection:
            connection.sock = dial(address, timeout_s, tls, look_up)
            local_host = connection.sock.getsockname()[0]
            connection.request(method, path, None if document is None else json.dumps(document), headers)
            response = connection.getresponse()
            return NodeResponse(response.status, response.headers, response.read(BODY_BYTES_MAX), local_host)
    except http.client.HTTPException as error:
        raise ConnectionError(str(error) or type(error).__name__) from error
