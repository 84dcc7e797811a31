"""`kvstored --probe`: whether a running node is ready, for supervisors that can only run a command."""

import http.client

from kvstore.config import NodeConfig
from kvstore.config.addresses import split_address

ANSWER_S = 2.0


def unreadiness(node: NodeConfig) -> str:
    """Why the node is not ready, as far as can be told from this machine; empty if it is."""
    host, port = split_address(node.client)
    # Not urllib: that would ask the proxy that the environment names.
    connection = http.client.HTTPConnection(node.bind or host, port, timeout=ANSWER_S)
    try:
        connection.request("GET", "/readyz")
        answer = connection.getresponse()
        text = answer.read().decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        return f"{node.client} does not answer: {error}"
    finally:
        connection.close()
    return "" if answer.status == 200 else f"{node.client} answers {answer.status}: {text}"
