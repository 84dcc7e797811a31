"""Reads the gateway's configuration file, and the key and certificate files that the configuration names."""

import logging
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from kvstore.apps.document_file import DocumentFile
from kvstore.base.config import ConfigError
from kvstore.base.tls.certificates import (
    Certificate,
    CertificateError,
    PemFiles,
    client_context,
    client_dates,
)
from kvstore.base.tls.client import ClientTls
from kvstore.base.tls.renewal import ClientFiles
from kvstore.base.user_files import read_file
from kvstore.errors import InvalidArgument
from kvstore.gateway.certificates import StoreFiles
from kvstore.gateway.config.reading import parse
from kvstore.gateway.settings import Settings
from kvstore.reserved import LIMITS

log = logging.getLogger("kvstore.gateway.loading")


class Source(NamedTuple):
    """Where the configuration comes from. `file` is None if only environment variables are used."""

    file: str | None
    environment: Mapping[str, str]


class Loaded(NamedTuple):
    settings: Settings
    content: bytes | None
    """The content of the configuration file."""
    jwks: dict[str, bytes]
    """The validated content of each JWT key file, by the place of its settings in `jwt_sections`."""
    certificate: Certificate | None
    """The certificate that callers see."""
    store_tls: ClientTls | None
    store_dates: StoreFiles | None
    """Refreshing it also renews `store_tls`."""
    policies_file: str | None = None


def load(source: Source, content: bytes | None = None) -> Loaded:
    """Read and validate the configuration. If `content` is given, it replaces the file's content. Does
    blocking I/O. Raises: ConfigError."""
    name = source.file or "environment"
    if content is None and source.file is not None:
        content = _content(source.file, name, "")
    settings = parse(content, name, source.environment)
    jwks = {}
    for where, path in _key_files(settings).items():
        jwks[where] = _content(path, name, f"{where}.keys")
        _check_jwks(settings, where, path, jwks[where])
    return Loaded(
        settings, content, jwks, _certificate(settings), *_store_tls(settings), _policies_file(settings)
    )


def _check_jwks(settings: Settings, where: str, path: str, jwks: bytes) -> None:
    from kvstore.gateway.steps.jwt import JwtVerifier

    verifier = JwtVerifier(settings.jwt_sections[where].algorithms, (), ())
    try:
        verifier.set_keys(jwks)
    except ValueError as error:
        raise ConfigError(settings.file, f"{where}.keys", f"{path}: {error}") from None
    if verifier.problem is not None:
        raise ConfigError(settings.file, f"{where}.keys", f"{path}: {verifier.problem}")


def _policies_file(settings: Settings) -> str | None:
    if settings.policies_file is None:
        return None
    path = _resolved(settings, settings.policies_file)
    try:
        DocumentFile(path, LIMITS).load()
    except InvalidArgument as error:
        raise ConfigError(settings.file, "policies_file", error.detail) from None
    return path


def _certificate(settings: Settings) -> Certificate | None:
    tls = settings.tls
    if tls is None:
        return None
    try:
        return Certificate(PemFiles(_resolved(settings, tls.certificate), _resolved(settings, tls.key)))
    except CertificateError as error:
        raise ConfigError(settings.file, "tls", str(error)) from None


def _store_tls(settings: Settings) -> tuple[ClientTls | None, StoreFiles | None]:
    tls = settings.store_tls
    if tls is None:
        return None, None
    paths = [path and _resolved(settings, path) for path in (tls.ca, tls.certificate, tls.key)]
    try:
        files = ClientFiles(lambda *each: (client_context(*each), client_dates(*each)), *paths)
        return ClientTls(lambda: files.loaded[0], paths[1]), files
    except CertificateError as error:
        raise ConfigError(settings.file, "store_tls", str(error)) from None


type Contents = tuple[bytes | None, Mapping[str, bytes | None]]


def contents(source: Source, settings: Settings) -> Contents:
    """Read the configuration file and the JWT key files. An unreadable file gives None. Does blocking I/O."""
    jwks = {where: _content_or_none(path) for where, path in _key_files(settings).items()}
    return _content_or_none(source.file), jwks


def _content_or_none(path: str | None) -> bytes | None:
    try:
        return None if path is None else _content(path, path, "")
    except ConfigError:
        return None


def _key_files(settings: Settings) -> dict[str, str]:
    sections = settings.jwt_sections.items()
    return {where: _resolved(settings, jwt.keys) for where, jwt in sections if "://" not in jwt.keys}


def _resolved(settings: Settings, path: str) -> str:
    """Relative paths start at the directory of the configuration file."""
    return os.path.join(os.path.dirname(settings.file), path)


def _content(path: str, name: str, where: str) -> bytes:
    try:
        return read_file(path)
    except OSError as error:
        raise ConfigError(name, where, f"cannot read {path}: {error.strerror or error}") from None
    except ValueError:
        raise ConfigError(name, where, f"expected the name of a file, found {path!r}") from None


@contextmanager
def as_config_error(source: Source) -> Iterator[None]:
    """Turn any exception from loading or building a configuration into a ConfigError."""
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        log.debug("the configuration cannot be built", exc_info=True)
        raise ConfigError(source.file or "environment", "", f"cannot be used: {error!r:.200}") from error
