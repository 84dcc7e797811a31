"""The certificate authority and client certificate for one backend, reloaded when their files change."""

import ssl

from kvstore.base.tls.certificates import client_context, client_dates
from kvstore.base.tls.dates import Dates
from kvstore.base.tls.renewal import ClientFiles
from kvstore.gateway.backends.early_answer import with_known_inputs


class BackendTls:
    """The arguments are paths of PEM files. Raises: CertificateError."""

    def __init__(self, ca: str | None, certificate: str | None, key: str | None) -> None:
        self._files = ClientFiles(_load, ca, certificate, key)
        self.context, self.dates = self._files.loaded

    def refresh(self) -> None:
        """Reload the files if they have changed. Invalid files are logged and ignored. Does blocking I/O."""
        self.context, self.dates = self._files.refresh()


def _load(*paths: str | None) -> tuple[ssl.SSLContext, Dates]:
    return with_known_inputs(client_context(*paths)), client_dates(*paths)
