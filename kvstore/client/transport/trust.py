"""Builds a client's TLS settings. The TLS modules are imported only if the endpoints use TLS."""

import os
from typing import TYPE_CHECKING

from kvstore.client.transport.routes import Routes
from kvstore.errors import InvalidArgument

if TYPE_CHECKING:
    import ssl

    from kvstore.base.tls.client import ClientTls

    type Trust = str | os.PathLike[str] | ssl.SSLContext | ClientTls
    """The path of a CA file, or a fully configured context. kvstore's own programs pass a `ClientTls`."""


def tls_of(routes: Routes, trust: Trust | None) -> ClientTls | None:
    """Return the TLS settings, or None for plain endpoints.

    Raises:
        InvalidArgument: `trust` cannot be loaded, or was given for plain endpoints."""
    if not routes.is_tls:
        if trust is None:
            return None
        raise InvalidArgument("tls is for endpoints that begin with https://, and these are plain")
    from kvstore.base.tls.certificates import CertificateError
    from kvstore.base.tls.client import ClientTls

    if isinstance(trust, ClientTls):
        return trust
    if trust is not None and not isinstance(trust, str | os.PathLike):
        return ClientTls(lambda: trust)
    try:
        return ClientTls.of_files(None if trust is None else os.fspath(trust))
    except CertificateError as error:
        raise InvalidArgument(f"tls: {error}") from error
