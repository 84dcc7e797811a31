"""Certificates and keys from files, read again when these change, and who a certificate says it is.

Everything here blocks for a moment: it belongs into a thread once a node serves.
"""

from __future__ import annotations

import logging
import ssl
from pathlib import Path
from typing import Any, Final, NamedTuple

log = logging.getLogger(__name__)

WARNING_S: Final = 14 * 86_400.0
"""How long before its end a certificate is worth a warning."""
_NO_CHECK_TIME: Final = 0x200000
"""X509_V_FLAG_NO_CHECK_TIME, which Python has no name for."""
_FIRST_CERTIFICATE_END: Final = "-----END CERTIFICATE-----"


class CertificateError(Exception):
    """A file can't be used. The text names it and says why."""


class Files(NamedTuple):
    """Paths of PEM files."""

    certificate: str
    """With those between it and the authority behind it, if there are any."""
    key: str
    ca: str | None = None
    """Whose certificates the other side may show."""


class Shown(NamedTuple):
    """What this side shows, and whom it believes."""

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    """Judges the authority and the dates of a server's certificate, not its name."""
    begins_at: float
    ends_at: float
    """Seconds since 1970."""
    uris: tuple[str, ...]


class Certificate:
    """One certificate in use. `refresh` takes over changed files, if they are any good."""

    def __init__(self, files: Files, *, is_mutual: bool = False, uri: str | None = None) -> None:
        """`is_mutual`: who connects must show a certificate. `uri`: a name that this one must carry.

        Raises:
            CertificateError: it can't be used.
        """
        self._files = files
        self._is_mutual = is_mutual
        self._uri = uri
        self._seen = _contents(files)
        self.shown = self._load()

    def refresh(self, now: float) -> None:
        """`now` is wall-clock time. Of a change that is no good only the log hears, once."""
        seen = _contents(self._files)
        if seen == self._seen:
            return
        self._seen = seen
        try:
            loaded = self._load()
            if not loaded.begins_at <= now < loaded.ends_at and self.shown.ends_at > now:
                raise CertificateError(f"{self._files.certificate} is not valid at this time")
        except CertificateError as error:
            log.error("the new certificate is not used, the old one stays: %s", error)
            return
        self.shown = loaded
        log.info("%s was read again", self._files.certificate)

    def accepting(self) -> ssl.SSLContext:
        """For the next connection that comes in."""
        return self.shown.accepting

    def warning(self, now: float) -> str:
        """What an operator should know of its dates; empty if nothing."""
        shown, name = self.shown, self._files.certificate
        if now < shown.begins_at:
            return f"{name} is not valid yet"
        left_s = shown.ends_at - now
        if left_s <= 0:
            return f"{name} has expired"
        return f"{name} expires in {left_s / 86_400:.0f} days" if left_s < WARNING_S else ""

    def _load(self) -> Shown:
        files = self._files
        accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        dialling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        dialling.check_hostname = False
        for context in (accepting, dialling):
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            load_chain(context, files.certificate, files.key)
            if files.ca is not None:
                load_authorities(context, files.ca)
        accepting.options |= ssl.OP_NO_RENEGOTIATION
        if files.ca is not None:
            accepting.verify_mode = ssl.CERT_REQUIRED if self._is_mutual else ssl.CERT_OPTIONAL
        own = _described(files)
        uris = uris_of(own)
        if self._uri is not None and self._uri not in uris:
            found = ", ".join(uris) or "no such name"
            raise CertificateError(f"{files.certificate}: expected the name {self._uri}, found {found}")
        begins_at, ends_at = (ssl.cert_time_to_seconds(own[name]) for name in ("notBefore", "notAfter"))
        return Shown(accepting, dialling, begins_at, ends_at, uris)


def node_uri(cluster: str, node: str) -> str:
    """The name by which a node's certificate says whose it is."""
    return f"kvstore://{cluster}/{node}"


def uris_of(certificate: dict[str, Any] | None) -> tuple[str, ...]:
    """Of what `getpeercert` returns."""
    names = (certificate or {}).get("subjectAltName", ())
    return tuple(name for kind, name in names if kind == "URI")


def common_name_of(certificate: dict[str, Any] | None) -> str:
    """Of what `getpeercert` returns; empty if there is none."""
    parts = [part for parts in (certificate or {}).get("subject", ()) for part in parts]
    return next((str(value) for name, value in parts if name == "commonName"), "")


def client_context(
    ca: str | None = None, certificate: str | None = None, key: str | None = None
) -> ssl.SSLContext:
    """For a client, which also judges the server's name. Without `ca` the system's authorities count.

    Raises:
        CertificateError: a file can't be used.
    """
    context = ssl.create_default_context() if ca is None else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is not None:
        load_authorities(context, ca)
    if certificate is not None:
        load_chain(context, certificate, key or certificate)
    return context


def load_chain(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Raises: CertificateError."""
    for path in (certificate, key):
        _read(path)
    try:
        # Without a password OpenSSL would ask the terminal for that of an encrypted key.
        context.load_cert_chain(certificate, key, password="")
    except (ssl.SSLError, ValueError) as error:
        reason = getattr(error, "reason", None)
        if reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(f"{key} is not the key of {certificate}") from error
        raise CertificateError(
            f"expected a PEM certificate in {certificate} and its key, without a password, in {key}"
        ) from error


def load_authorities(context: ssl.SSLContext, ca: str) -> None:
    """Raises: CertificateError."""
    _read(ca)
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        raise CertificateError(f"{ca}: expected PEM certificates of authorities") from error


def _contents(files: Files) -> list[bytes] | None:
    """None if one cannot be read."""
    try:
        return [_read(path) for path in files if path is not None]
    except CertificateError:
        return None


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise CertificateError(f"{path}: {error.strerror or error}") from error


def _described(files: Files) -> dict[str, Any]:
    """The first certificate of the file, as `getpeercert` describes what the other side of a connection has
    shown. Python describes no others, so both sides of one are played here."""
    first, _, _ = _read(files.certificate).decode("latin-1").partition(_FIRST_CERTIFICATE_END)
    first = first[first.index("-----BEGIN CERTIFICATE-----") :] + _FIRST_CERTIFICATE_END
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_chain(server, files.certificate, files.key)
    client.check_hostname = False
    client.load_verify_locations(cadata=first)
    client.verify_flags = ssl.VerifyFlags(ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    asking = client.wrap_bio(to_client, to_server)
    answering = server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (asking, answering, asking):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
    except ssl.SSLError as error:
        told = getattr(error, "verify_message", "") or error.reason
        raise CertificateError(f"{files.certificate} is no certificate for a server: {told}") from error
    return asking.getpeercert() or {}
