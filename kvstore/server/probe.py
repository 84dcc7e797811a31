"""`kvstored --probe`: whether a running node is ready, for supervisors that can only run a command."""

from kvstore.base.config import NodeConfig
from kvstore.base.config.addresses import split_address
from kvstore.base.http.single_request import request_once

ANSWER_S = 2.0


def unreadiness(node: NodeConfig) -> str:
    """Ask the node's `/readyz` and return why it is not ready. Empty if it is ready."""
    host, port = split_address(node.client)
    try:
        answer = request_once((node.bind or host, port), "/readyz", ANSWER_S)
    except OSError as error:
        return f"{node.client} does not answer: {error}"
    text = answer.body.decode(errors="replace").strip()
    return "" if answer.status == 200 else f"{node.client} answers {answer.status}: {text}"
