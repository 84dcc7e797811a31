"""Loads certificates and keys from files, reloads them when the files change, and extracts their names.

Loading blocks briefly, so a running node must do it in a thread.
"""

import logging
import ssl
from contextlib import suppress
from typing import Any, Final, NamedTuple

from kvstore.base.tls.dates import Dates, Described, authority_periods, chain_periods
from kvstore.base.user_files import read_file

log = logging.getLogger("kvstore.tls.certificates")

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not export."""
_FIRST_CERTIFICATE_END: Final = "-----END CERTIFICATE-----"


class CertificateError(Exception):
    """A certificate, key or CA file is unusable. The message names the file and the reason."""


class PemFiles(NamedTuple):
    """Paths of PEM files."""

    certificate: str
    """The certificate, followed by any intermediate CA certificates."""
    key: str
    ca: str | None = None
    """The CAs that are trusted to sign the other side's certificate."""


class LoadedCertificate(NamedTuple):
    """A loaded certificate: its TLS contexts for both directions, its validity and its URIs."""

    accepting: ssl.SSLContext
    dialling: ssl.SSLContext
    """For outgoing connections. Verifies the server certificate's CA and dates, but not its host name."""
    begins_at: float
    ends_at: float
    """The Unix times between which the certificate and all its intermediate CAs are valid."""
    uris: tuple[str, ...]
    dates: Dates


class Certificate:
    """The certificate in use. `refresh` switches to changed files if they are usable."""

    def __init__(
        self,
        files: PemFiles,
        *,
        is_mutual: bool = False,
        uri: str | None = None,
        protocols: tuple[str, ...] = (),
    ) -> None:
        """Load the certificate. With `is_mutual`, clients must present a certificate too. If `uri` is given,
        this certificate must have it as a subject alternative name. `protocols` are offered to clients by
        ALPN, the preferred one first.

        Raises:
            CertificateError: the files are unusable."""
        self._files = files
        self._is_mutual = is_mutual
        self._uri = uri
        self._protocols = protocols
        self._seen = _contents(files)
        self.shown = self._load()
        self._next: LoadedCertificate | None = None
        """A reloaded certificate that is not in use because it is outside its validity period."""

    def refresh(self, now: float, *, is_asked: bool = False) -> None:
        """Reload the files if they changed, or if an operator asked for it (`is_asked`). `now` is Unix time.

        If the files are unusable, the error is logged and the old certificate stays in use. A new certificate
        that is not valid yet is put to use by a later call, once it is valid or the old one has expired."""
        seen = _contents(self._files)
        is_new = is_asked or seen != self._seen
        if is_new:
            self._seen, self._next = seen, None
            try:
                self._next = self._load()
            except CertificateError as error:
                log.error("the new certificate is not used, the old one stays: %s", error)
        loaded, name = self._next, self._files.certificate
        if loaded is None:
            return
        if loaded.begins_at <= now < loaded.ends_at or self.shown.ends_at <= now:
            self.shown, self._next = loaded, None
            log.info("%s was read again", name)
        elif is_new and now < loaded.begins_at:
            log.warning("the new %s is used once it is valid, in %.0f s", name, loaded.begins_at - now)
        elif is_new:
            log.error("the new certificate is not used, the old one stays: %s", loaded.dates.warning(now))

    def accepting(self) -> ssl.SSLContext:
        """Return the context for the next incoming connection."""
        return self.shown.accepting

    def warning(self, now: float) -> str:
        """Return a warning about the validity of the certificate or its CAs, or an empty string."""
        return self.shown.dates.warning(now)

    def _load(self) -> LoadedCertificate:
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
        if self._protocols:
            accepting.set_alpn_protocols(self._protocols)
        if files.ca is not None:
            accepting.verify_mode = ssl.CERT_REQUIRED if self._is_mutual else ssl.CERT_OPTIONAL
        own = _described(files.certificate, files.key, is_server=True)
        uris = uris_of(own)
        if self._uri is not None and self._uri not in uris:
            found = ", ".join(uris) or "no such name"
            raise CertificateError(f"{files.certificate}: expected the name {self._uri}, found {found}")
        chain = _chain(own, files.certificate)
        periods = chain_periods(files.certificate, chain)
        begins_at, ends_at = max(each.begins_at for each in periods), min(each.ends_at for each in periods)
        if files.ca is not None:
            periods = authority_periods(files.ca, _authorities(files.ca), chain) + periods
        return LoadedCertificate(accepting, dialling, begins_at, ends_at, uris, Dates(tuple(periods)))


def node_uri(cluster: str, node: str) -> str:
    """Return the URI that identifies a node in its certificate."""
    return f"kvstore://{cluster}/{node}"


def uris_of(certificate: dict[str, Any] | None) -> tuple[str, ...]:
    """Return the URIs among the subject alternative names of a `getpeercert` result."""
    names = (certificate or {}).get("subjectAltName", ())
    return tuple(name for kind, name in names if kind == "URI")


def common_name_of(certificate: dict[str, Any] | None) -> str:
    """Return the common name of a `getpeercert` result, or an empty string."""
    parts = [part for parts in (certificate or {}).get("subject", ()) for part in parts]
    return next((str(value) for name, value in parts if name == "commonName"), "")


def client_context(
    ca: str | None = None, certificate: str | None = None, key: str | None = None
) -> ssl.SSLContext:
    """Return a client context that also verifies the server's name. Without `ca` it trusts the system's CAs.

    Raises:
        CertificateError: a file is unusable."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if ca is None:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_default_certs()
    else:
        load_authorities(context, ca)
    if certificate is not None:
        load_chain(context, certificate, key or certificate)
    return context


def client_dates(ca: str | None = None, certificate: str | None = None, key: str | None = None) -> Dates:
    """Return the validity periods of the certificates in these files. Raises: CertificateError."""
    chain, periods = list[Described](), []
    if certificate is not None:
        # If our own certificate is unusable, just report no dates for it: rejecting it is the server's job.
        with suppress(CertificateError):
            chain = _chain(_described(certificate, key or certificate, is_server=False), certificate)
        periods = chain_periods(certificate, chain)
    if ca is not None:
        periods = authority_periods(ca, _authorities(ca), chain) + periods
    return Dates(tuple(periods))


def check_host(files: PemFiles, host: str) -> None:
    """Raise CertificateError unless a client that connects to `host` accepts the certificate's names."""
    own = _described(files.certificate, files.key, is_server=True)
    try:
        _described(files.certificate, files.key, is_server=True, host=host)
    except CertificateError, ValueError:
        hosts = [name for kind, name in own.get("subjectAltName", ()) if kind in ("DNS", "IP Address")]
        raise CertificateError(
            f"{files.certificate} is for {', '.join(hosts) or 'no host'}, and not for {host}"
        ) from None


def load_chain(context: ssl.SSLContext, certificate: str, key: str) -> None:
    """Load a certificate chain and its private key into `context`. Raises: CertificateError."""
    for path in (certificate, key):
        _read(path)
    try:
        # Without a password argument, OpenSSL would prompt on the terminal for an encrypted key.
        context.load_cert_chain(certificate, key, password="")
    except (ssl.SSLError, ValueError) as error:
        reason = getattr(error, "reason", None)
        if reason == "KEY_VALUES_MISMATCH":
            raise CertificateError(f"{key} is not the key of {certificate}") from error
        raise CertificateError(
            f"expected a PEM certificate in {certificate} and its key, without a password, in {key}"
        ) from error


def load_authorities(context: ssl.SSLContext, ca: str) -> None:
    """Trust each certificate in `ca`, even an intermediate CA without its root, as curl and Go do.

    Raises: CertificateError."""
    _read(ca)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        raise CertificateError(f"{ca}: expected PEM certificates of authorities") from error


def _contents(files: PemFiles) -> list[bytes] | None:
    """Return the contents of the files, or None if any is unreadable."""
    try:
        return [_read(path) for path in files if path is not None]
    except CertificateError:
        return None


def _read(path: str) -> bytes:
    try:
        return read_file(path)
    except OSError as error:
        raise CertificateError(f"{path}: {error.strerror or error}") from error


def _chain(own: Described, file: str) -> list[Described]:
    return [own, *(each for each in _authorities(file) if each != own)]


def _authorities(file: str) -> list[Described]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    load_authorities(context, file)
    return list(context.get_ca_certs())


def _described(certificate: str, key: str, *, is_server: bool, host: str | None = None) -> dict[str, Any]:
    """Return the file's first certificate in the form of `getpeercert`.

    Python's `ssl` exposes the fields only of CA certificates and of a peer's certificate. So this function
    runs a handshake in memory, in which the certificate is the peer's. With `host`, the certificate must
    be valid for that name or address."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    for context in (server, client):
        load_chain(context, certificate, key)
        context.verify_mode = ssl.CERT_NONE
    verifier = client if is_server else server
    first, _, _ = _read(certificate).decode("latin-1").partition(_FIRST_CERTIFICATE_END)
    verifier.load_verify_locations(
        cadata=first[first.index("-----BEGIN CERTIFICATE-----") :] + _FIRST_CERTIFICATE_END
    )
    verifier.verify_mode = ssl.CERT_REQUIRED
    verifier.verify_flags = ssl.VerifyFlags(ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME)
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client.check_hostname = host is not None
    asking = client.wrap_bio(to_client, to_server, server_hostname=host)
    answering = server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (asking, answering) * 2:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        reason, role = (
            getattr(error, "verify_message", "") or error.reason,
            "server" if is_server else "client",
        )
        raise CertificateError(f"{certificate} is not a certificate for a {role}: {reason}") from error
    return (asking if is_server else answering).getpeercert() or {}
