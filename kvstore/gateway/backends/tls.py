"""The certificate authority and client certificate for one backend, reloaded when their files change."""

from __future__ import annotations

import logging
from pathlib import Path

from kvstore.base.tls.certificates import CertificateError, client_context, client_dates
from kvstore.gateway.backends.early_answer import with_known_inputs

log = logging.getLogger(__name__)


class BackendTls:
    """The arguments are paths of PEM files. Raises: CertificateError."""

    def __init__(self, ca: str | None, certificate: str | None, key: str | None) -> None:
        self._paths = ca, certificate, key
        self._seen = self._versions()
        self._load()

    def refresh(self) -> None:
        """Reload the files if they have changed. Invalid files are logged and ignored. Does blocking I/O."""
        seen, self._seen = self._seen, self._versions()
        if seen != self._seen:
            try:
                self._load()
            except CertificateError as error:
                log.error("the TLS files of a backend were not reloaded: %s", error)

    def _load(self) -> None:
        self.context, self.dates = with_known_inputs(client_context(*self._paths)), client_dates(*self._paths)

    def _versions(self) -> list[tuple[int, ...]]:
        return [_version(path) for path in self._paths if path is not None]


def _version(path: str) -> tuple[int, ...]:
    try:
        status = Path(path).stat()
    except (OSError, ValueError):
        return ()
    return status.st_ino, status.st_size, status.st_ctime_ns
