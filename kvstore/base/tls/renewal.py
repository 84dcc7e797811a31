"""Keeps the client side of TLS up to date with its files."""

import logging
import time
from collections.abc import Callable
from pathlib import Path

from kvstore.base.file_versions import version_of
from kvstore.base.interruptions import raise_if_from_signal
from kvstore.base.tls.certificates import CertificateError, client_dates

log = logging.getLogger("kvstore.tls.certificates")

type _Versions = list[tuple[int, ...]]


class ClientFiles[T]:
    """What `load` makes of the PEM files of an authority, a certificate and its key. Threads may share it.
    It has no lock, which a fork could leave held: at worst, two threads load the same files."""

    def __init__(
        self,
        load: Callable[[str | None, str | None, str | None], T],
        ca: str | None = None,
        certificate: str | None = None,
        key: str | None = None,
    ) -> None:
        """Raises CertificateError if a file is unusable."""
        self._load = load
        # The program may change its directory. Symbolic links stay, because a renewal may redirect them.
        self._paths = [path and str(Path(path).absolute()) for path in (ca, certificate, certificate and key)]
        self._in_use = self._versions(), load(ca, certificate, key)
        self._logged: _Versions = []

    @property
    def loaded(self) -> T:
        return self._in_use[1]

    def refresh(self) -> T:
        """Load the files if they have changed, and return `loaded`. Unusable ones are logged once, and tried
        again by the next call. Does blocking I/O: one `stat` for each unchanged file."""
        if (versions := self._versions()) != self._in_use[0]:
            try:
                self._check_dates()
                self._in_use = versions, self._load(*self._paths)
            except (CertificateError, OSError, ValueError) as error:
                raise_if_from_signal(error)
                if versions != self._logged:
                    self._logged = versions
                    # Some programs remove their temporary files once the client is made.
                    level = logging.ERROR if all(versions) else logging.INFO
                    log.log(level, "the new TLS files are not used, the old ones stay: %s", error)
        return self.loaded

    def _check_dates(self) -> None:
        now = time.time()  # noqa: TID251 - OpenSSL goes by the real date
        for own in client_dates(None, *self._paths[1:]).periods[:1]:
            if not own.begins_at <= now < own.ends_at:
                raise CertificateError(own.warning(now))

    def _versions(self) -> _Versions:
        return [version_of(path) for path in self._paths if path]
