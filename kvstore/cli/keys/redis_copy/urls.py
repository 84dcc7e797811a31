"""The URL of a Redis server. It may hold a password, so no message quotes any part of a malformed one."""

import os
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

import click

from kvstore.base.tls.certificates import CertificateError, client_context
from kvstore.cli import output

_FORM = "redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], with special characters percent-encoded"
_TLS_FILES = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
"""The names that redis-py gives these files in a URL."""
_TLS_CHECKS = {"ssl_cert_reqs": ("required", "cert_required"), "ssl_check_hostname": ("true", "yes", "1")}
"""URL parameters of redis-py and Celery, with the values that turn certificate checks on. They are accepted,
because kvctl always makes these checks."""
_PARAMETERS = ("db", "username", "password")
_CLIENT_OPTIONS = re.compile(
    "socket_(timeout|connect_timeout|keepalive)|retry_on_timeout|health_check_interval|max_connections|timeout"
    "|client_name|protocol|decode_responses|encoding"
)
"""Parameters that only tune a client library. A URL that is copied from a program may have them."""


@dataclass(frozen=True)
class Server:
    host: str
    port: int
    tls: ssl.SSLContext | None = None
    user: bytes = field(default=b"", repr=False)
    password: bytes = field(default=b"", repr=False)
    database: int | None = None
    has_tls_files: bool = False

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse(url: str, what: str, default_password: str) -> Server:
    """Parses a Redis URL. `what` names the argument in errors. Raises UsageError.

    The WORD of `redis://WORD@HOST` is the password, as for redis-cli, unless there is another password."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", 6379 if parts.port is None else parts.port
        host.encode("idna")
        path = re.fullmatch(r"(?:/([0-9]{1,9}))?/?", parts.path)
        if parts.scheme not in ("redis", "rediss") or not host or not path or "#" in url:
            raise ValueError
        query = dict(parse_qsl(parts.query, strict_parsing=True, errors="surrogateescape"))
        databases = {int(each) for each in (path[1], query.get("db")) if each}
    except ValueError:
        raise click.UsageError(f"{what}: expected {_FORM}") from None
    is_tls = parts.scheme == "rediss"
    for name, values in _TLS_CHECKS.items():
        if is_tls and query.pop(name, values[0]).lower() not in values:
            raise click.UsageError(
                f"{what}: the certificate is always checked: remove {name}, and name the CA in ssl_ca_certs"
            )
    ignored = list(filter(_CLIENT_OPTIONS.fullmatch, query))
    if not query.keys() <= {*_PARAMETERS, *ignored, *(_TLS_FILES if is_tls else ())}:
        raise click.UsageError(
            f"{what}: remove the URL's parameters other than {', '.join(_PARAMETERS)}, "
            f"and with rediss:// {', '.join(_TLS_FILES)}"
        )
    if ignored:
        output.warn(f"{what}: ignoring {', '.join(ignored)}; kvctl has its own --timeout")
    if len(databases) > 1:
        raise click.UsageError(f"{what}: the path and ?db= name different databases")
    try:
        tls = client_context(*map(query.get, _TLS_FILES)) if is_tls else None
    except CertificateError as error:
        raise click.UsageError(f"{what}: {error}") from error
    user, password = (unquote_to_bytes(os.fsencode(each or "")) for each in (parts.username, parts.password))
    password = password or os.fsencode(query.get("password", default_password))
    if not password and parts.password is None:
        user, password = b"", user
    user = user or os.fsencode(query.get("username", ""))
    has_files = not query.keys().isdisjoint(_TLS_FILES)
    return Server(host, port, tls, user, password, min(databases, default=None), has_files)
