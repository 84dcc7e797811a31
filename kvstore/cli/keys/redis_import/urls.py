"""The URL of a Redis server. It may hold a password, so no message quotes any part of a malformed one."""

from __future__ import annotations

import os
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote_to_bytes, urlsplit

import click

from kvstore.base.tls.certificates import CertificateError, client_context

_FORM = "redis[s]://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], with special characters percent-encoded"
_TLS_FILES = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile")
"""The names that redis-py gives these files in a URL."""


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


def parse(url: str, what: str) -> Server:
    """`what` names the argument in errors. Raises UsageError."""
    try:
        parts = urlsplit(url)
        host, port = parts.hostname or "", 6379 if parts.port is None else parts.port
        host.encode("idna")
        path = re.fullmatch(r"/?([0-9]{1,9})?", parts.path)
        if parts.scheme not in ("redis", "rediss") or not host or not path or "#" in url:
            raise ValueError
        files = dict(parse_qsl(parts.query, strict_parsing=True))
    except ValueError:
        raise click.UsageError(f"{what}: expected {_FORM}") from None
    is_tls = parts.scheme == "rediss"
    if not files.keys() <= set(_TLS_FILES if is_tls else ()):
        raise click.UsageError(f"{what}: only rediss:// takes parameters, namely {', '.join(_TLS_FILES)}")
    try:
        tls = client_context(*map(files.get, _TLS_FILES)) if is_tls else None
    except CertificateError as error:
        raise click.UsageError(f"{what}: {error}") from error
    user, password = (unquote_to_bytes(os.fsencode(each or "")) for each in (parts.username, parts.password))
    return Server(host, port, tls, user, password, int(path[1]) if path[1] else None, bool(files))
