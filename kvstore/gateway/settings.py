"""gateway.yaml as frozen structs. `docs/gateway.md` explains each setting."""

from __future__ import annotations

from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

Auth = Literal["token", "jwt", "none"]
Algorithm = Literal[
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "HS256"
]


class Seconds(float):
    """Written as "750ms", "2s", "1m", or as a plain number of seconds."""


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base of all parts."""


class Breaker(Section, frozen=True):
    failures: int = 5
    """In a row, until a URL gets no requests for a while."""
    open: Seconds = Seconds(10)


class Backend(Section, frozen=True):
    urls: tuple[str, ...]
    timeout: Seconds = Seconds(2)
    """To the head of the answer, then between its pieces."""
    concurrent: int = 50
    breaker: Breaker = Breaker()


class Route(Section, frozen=True):
    match: str
    backend: str
    auth: Auth | UnsetType = UNSET
    idempotency: Literal["optional"] | None = None
    """Whether answers are kept for callers who send an Idempotency-Key."""
    streams: int | UnsetType = UNSET
    """Places of its own for that many answers at once, so that long ones take none from the others."""


class PageSection(Section, frozen=True):
    backend: str
    path: str
    required: bool = False
    fallback: Any = UNSET


class Page(Section, frozen=True):
    sections: dict[str, PageSection]
    budget: Seconds = Seconds(0.5)
    auth: Auth | UnsetType = UNSET


class Jwt(Section, frozen=True):
    keys: str
    """A JWKS: a file, or a URL."""
    issuer: str | None = None
    audience: str | None = None
    algorithms: tuple[Algorithm, ...] = ("RS256",)


class Tls(Section, frozen=True):
    """PEM files that callers are shown."""

    certificate: str
    key: str


class StoreTls(Section, frozen=True):
    """PEM files for connections to the store."""

    ca: str | None = None
    """Default: the authorities of the system."""
    certificate: str | None = None
    """Names the gateway's user, in place of a token."""
    key: str | None = None


class Settings(Section, frozen=True):
    file: str = "gateway.yaml"
    listen: str = "0.0.0.0:8080"
    tls: Tls | None = None
    admin: str = "0.0.0.0:8081"
    store: tuple[str, ...] = ()
    """Addresses of some of its nodes."""
    store_tls: StoreTls | None = None
    store_token: str | None = None
    """Of the gateway's user in the store."""
    trusted_proxies: tuple[str, ...] = ()
    address_limit: str | None = None
    """Of requests from one address to this process, like "100/second"."""
    auth: Auth = "token"
    """What routes and pages ask for that don't say it."""
    jwt: Jwt | None = None
    backends: dict[str, Backend] = {}
    routes: tuple[Route, ...] = ()
    pages: dict[str, Page] = {}
    passport_keys: str = ""
    """Only from the environment: no secrets in the file."""
    unused: tuple[str, ...] = ()
    """Warnings from reading: ambiguous values, and variables that look like settings and are none."""
    flaws: tuple[str, ...] = ()
    """Settings that cannot take effect. `--check` refuses them; a gateway runs with them, and warns."""

    @property
    def store_endpoints(self) -> list[str]:
        """With `store_tls` an address without a scheme means TLS."""
        if self.store_tls is None:
            return list(self.store)
        return [each if "://" in each else f"https://{each}" for each in self.store]

    def auth_of(self, behind: Route | Page) -> Auth:
        return self.auth if behind.auth is UNSET else behind.auth

    def warnings(self) -> list[str]:
        """What works, but perhaps not as meant."""
        found = [*self.flaws, *self.unused]
        places = [each.match for each in self.routes if self.auth_of(each) == "token"]
        places += [path for path, each in self.pages.items() if self.auth_of(each) == "token"]
        if places and not self.store:
            found.append(
                f"nobody gets through to {', '.join(places)}: tokens are looked up in the store; "
                f"set store, or auth to jwt or none"
            )
        return found
