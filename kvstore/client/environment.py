"""Reads the arguments of a client from the environment variables that kvctl reads."""

from collections.abc import Mapping
from typing import Any

from kvstore.client import arguments
from kvstore.client.transport.routes import addresses_of
from kvstore.errors import InvalidArgument


def client_arguments(variables: Mapping[str, str], given: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the endpoints, and `given` completed from the variables. An empty variable counts as unset."""

    def read(name: str) -> str | None:
        return variables.get(f"KVCTL_{name}", "").strip() or None

    endpoints = read("ENDPOINTS")
    if endpoints is None:
        note = "; KVCTL_CONTEXT is only for kvctl" if read("CONTEXT") else ""
        raise InvalidArgument(f"set KVCTL_ENDPOINTS to HOST:PORT of a node, like 127.0.0.1:7401{note}")
    try:
        _, is_tls = addresses_of([endpoints])
    except InvalidArgument as error:
        raise InvalidArgument(f"KVCTL_ENDPOINTS: {error}") from None
    found = dict(given)
    if "timeout" not in given and (timeout := read("TIMEOUT")):
        found["timeout"] = arguments.seconds(timeout, "KVCTL_TIMEOUT")
    if "token" not in given and "token_file" not in given:
        if read("TOKEN") and read("TOKEN_FILE"):
            raise InvalidArgument("set KVCTL_TOKEN or KVCTL_TOKEN_FILE, not both")
        if path := read("TOKEN_FILE"):
            found["token_file"] = path
        try:
            found["token"] = arguments.token(read("TOKEN"))
        except InvalidArgument as error:
            raise InvalidArgument(f"KVCTL_TOKEN: {error}") from None
    if not is_tls and "tls" not in given and read("CA") and (found.get("token") or found.get("token_file")):
        raise InvalidArgument(
            "KVCTL_CA is set, but the token would be sent unencrypted: begin KVCTL_ENDPOINTS with https://, "
            "or unset KVCTL_CA"
        )
    if is_tls and "tls" not in given:
        from kvstore.base.tls.certificates import CertificateError
        from kvstore.base.tls.client import ClientTls

        # Under `kvctl watch --exec`, KVCTL_KEY is the changed key and not a file.
        key = None if "KVCTL_EVENT" in variables else read("KEY")
        try:
            found["tls"] = ClientTls.of_files(read("CA"), read("CERT"), key)
        except CertificateError as error:
            raise InvalidArgument(f"KVCTL_CA, KVCTL_CERT or KVCTL_KEY: {error}") from error
    return endpoints, found
