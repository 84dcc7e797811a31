"""gateway.yaml as frozen structs. `docs/reference/settings.md` is made from them and their docstrings."""

from typing import Annotated, Any, Final, Literal
from urllib.parse import urlsplit

from msgspec import UNSET, Meta, UnsetType

from kvstore.base.config.conversion import SettingsGroup
from kvstore.errors import InvalidArgument
from kvstore.gateway.origins import AMBIGUOUS_LETTERS, ascii_host
from kvstore.rules.patterns import Pattern
from kvstore.units import bytes_of, duration_ms

DURATION_MS_MAX: Final = 86_400_000
QUEUE_WAIT_S_MAX: Final = 30
"""A passport is signed before the wait and lasts 60 s, and a stopping gateway gives its requests 30 s."""

Count = Annotated[int, Meta(ge=1)]
Auth = Literal["token", "jwt", "none"]
Passport = Literal["signed", "plain"]
Algorithm = Literal[
    "RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA", "HS256"
]


class Seconds(float):
    """Written as "750ms", "2s", "1m", or as a plain number of seconds."""

    @classmethod
    def parse(cls, value: object) -> Seconds:
        try:
            return cls(duration_ms(str(value), "a duration", 1, DURATION_MS_MAX) / 1000)
        except InvalidArgument:
            raise ValueError('expected a duration like "750ms", "2s" or "1m"') from None


class Bytes(int):
    """Written as "64KiB", "10MiB", or as a plain number of bytes."""

    @classmethod
    def parse(cls, value: object) -> Bytes:
        count = bytes_of(str(value))
        if count is None:
            raise ValueError('expected a size like "64KiB" or "10MiB"')
        return cls(count)


class CacheSeconds(Seconds):
    """A duration like `Seconds` that may also be 0."""

    @classmethod
    def parse(cls, value: object) -> Seconds:
        return cls(0 if str(value) in ("0", "0s") else super().parse(value))


class CorsSettings(SettingsGroup, frozen=True):
    """Which web pages may call the gateway from a browser."""

    origins: tuple[str, ...]
    """Like `https://app.example:8443`. `https://*.example.com` is every subdomain, and `*` is everybody."""
    methods: tuple[str, ...] = ("*",)
    """The methods that scripts may use. Browsers always allow `GET`, `HEAD` and `POST`."""
    headers: tuple[str, ...] = ("*",)
    """The request headers that scripts may set. A list must include `Authorization` if they send it."""
    expose: tuple[str, ...] = ()
    """A backend's response headers that scripts may read, besides those in its own
    `Access-Control-Expose-Headers`, which is passed on."""
    credentials: bool = False
    """Whether requests may carry cookies. Refused with `*` in `origins` or `expose`."""
    max_age: CacheSeconds = CacheSeconds(600)
    """How long a browser may cache the answer to a preflight."""


class BreakerSettings(SettingsGroup, frozen=True):
    """The circuit breaker, which keeps requests away from a URL that fails."""

    failures: Count = 5
    """Consecutive failures after which a URL gets no requests for the time `open`."""
    open: Seconds = Seconds(10)
    """How long the URL gets no requests, before one probes it."""
    statuses: tuple[Annotated[int, Meta(ge=400, le=599)], ...] = tuple(range(500, 1000))
    """The statuses that count as failures."""


class HealthSettings(SettingsGroup, frozen=True):
    """Regular checks of each URL. Without this section there are none."""

    path: str
    """The path to `GET`. A status below 400 passes."""
    interval: Seconds = Seconds(5)
    """The pause after each check."""
    timeout: Seconds | UnsetType = UNSET
    """The timeout of one check. The default is the backend's `timeout`."""
    failures: Count = 2
    """Consecutive failed checks after which a URL gets no requests."""
    successes: Count = 1
    """Consecutive passed checks after which it gets them again."""


class BackendTlsSettings(SettingsGroup, frozen=True):
    """PEM files for connections to a backend."""

    ca: str | None = None
    """The authority that verifies the backend. The default is the system's authorities."""
    certificate: str | None = None
    """A client certificate that authenticates the gateway."""
    key: str | None = None
    """Its private key."""


class QueueSettings(SettingsGroup, frozen=True):
    """Lets requests wait for one of the `concurrent` slots. Without this section they are shed at once."""

    length: Count = 1000
    """Requests that may wait in each worker. More get 503 `shed`."""
    wait: Seconds = Seconds(5)
    """The longest wait, up to 30 s, after which a request gets 503 `shed`. It is not part of `timeout`."""


class BackendSettings(SettingsGroup, frozen=True):
    """A service behind the gateway."""

    urls: tuple[str, ...]
    """Its instances, like `http://users:9000`. A path is put before that of each request."""
    timeout: Seconds = Seconds(2)
    """Limits the wait for the response head, and then each wait for a piece of the body."""
    concurrent: Count = 50
    """Requests that each worker may have running at the backend. More wait in its `queue`, or get 503
    `shed`."""
    concurrent_per_caller: Count | None = None
    """How many of those may be of one token, JWT subject or anonymous address. By default all."""
    queue: QueueSettings | None = None
    breaker: BreakerSettings = BreakerSettings()
    health: HealthSettings | None = None
    tls: BackendTlsSettings | None = None


class HeaderSettings(SettingsGroup, frozen=True):
    """Changes to headers. Names match in any case."""

    set: dict[str, str] = {}
    """Headers to add or replace."""
    remove: tuple[str, ...] = ()
    """Headers to drop."""


class HostSettings(SettingsGroup, frozen=True, kw_only=True):
    """What restricts a route or a page to one host."""

    host: str | UnsetType = UNSET
    """Takes only requests with this `Host`, like `api.example` or `*.example`."""

    @property
    def host_name(self) -> str:
        """Return `host` in lower case and without a final dot, or "" for any host."""
        return (self.host or "").lower().removesuffix(".")

    def _named(self, pattern: Pattern) -> Pattern:
        """Add the host to the pattern's `text`, which logs and metrics show: `GET api.example/users/*`."""
        pattern.text = pattern.text.replace("/", f"{self.host_name}/", 1)
        return pattern


class RouteSettings(HostSettings, frozen=True):
    """Sends the requests that match a pattern to a backend. The first route that matches is taken."""

    match: str
    """An optional method and a path, like `GET /users/*`."""
    backend: str
    """The name of one of `backends`."""
    auth: Auth | UnsetType = UNSET
    """How callers authenticate. The default is the `auth` at the top of the file."""
    scopes: tuple[str, ...] = ()
    """The caller's JSON Web Token needs all of these."""
    pass_token: bool = False
    """Whether the backend gets the token that the gateway has verified."""
    token_from: Literal["protocol", "query", "x-api-key"] | UnsetType = UNSET
    """`protocol` also accepts a token in a WebSocket's subprotocols, and `query` in the query parameter
    `access_token`. With `x-api-key` only that header is checked, and `Authorization` is left for the
    backend."""
    passport: Passport | UnsetType = UNSET
    """The form of `X-Passport`. The default is the `passport` at the top of the file."""
    sticky: str | UnsetType = UNSET
    """Keeps a caller at one URL of the backend: by `cookie`, or by a hash of `ip`, `user`, `header:NAME` or
    `query:NAME`."""
    cors: CorsSettings | None = None
    """Replaces the `cors` at the top of the file."""
    idempotency: Literal["optional"] | None = None
    """If set, the response to a request with an Idempotency-Key is saved for retries."""
    streams: Count | UnsetType = UNSET
    """The route's own limit of concurrent requests. With it, long streams do not use up the backend's
    limit."""
    stream_idle: Seconds | UnsetType = UNSET
    """How long a stream or a WebSocket may be silent. The default is `timeout`, and for a WebSocket at least
    60 s."""
    strip_prefix: str | UnsetType = UNSET
    """The first segments of `match`, which are removed from the path."""
    rewrite_cookie_paths: bool = False
    """Whether the `Path` of the backend's cookies is translated to the path that callers use."""
    redirect_to_slash: bool = False
    """Whether a `GET` of the bare `strip_prefix`, like `/app`, is redirected to `/app/`."""
    preserve_host: bool = False
    """Whether the backend gets the caller's `Host` in place of its own name."""
    timeout: Seconds | UnsetType = UNSET
    """The timeout for this route. The default is the backend's `timeout`."""
    body_bytes_max: Bytes | UnsetType = UNSET
    """A larger request body gets 413. Without it there is no limit."""
    request_headers: HeaderSettings | None = None
    """Changes to the headers that the backend gets."""
    response_headers: HeaderSettings | None = None
    """Changes to the headers of its responses."""

    def pattern(self) -> Pattern:
        return self._named(Pattern(self.match))


class SectionSettings(SettingsGroup, frozen=True):
    """One part of a page, fetched from a backend as JSON."""

    backend: str
    """The name of one of `backends`."""
    path: str
    """The path to `GET`. `{name}` is a segment of the page's path, or one of its `parameters`."""
    required: bool = False
    """Whether the whole page fails if this section does."""
    fallback: Any = UNSET
    """The JSON value to use if the section fails."""


class PageSettings(HostSettings, frozen=True):
    """One response that is put together from several backends. Its name is its path, like `/home`."""

    sections: dict[str, SectionSettings]
    parameters: tuple[str, ...] = ()
    """The query parameters that callers may fill into the paths of sections."""
    budget: Seconds = Seconds(0.5)
    """How long the page waits for its sections."""
    auth: Auth | UnsetType = UNSET
    """How callers authenticate. The default is the `auth` at the top of the file."""
    scopes: tuple[str, ...] = ()
    """The caller's JSON Web Token needs all of these."""
    pass_token: bool = False
    """Whether the backends get the token that the gateway has verified."""
    passport: Passport | UnsetType = UNSET
    """The form of `X-Passport`. The default is the `passport` at the top of the file."""
    cors: CorsSettings | None = None
    """Replaces the `cors` at the top of the file."""

    def pattern(self, path: str) -> Pattern:
        return self._named(Pattern(f"GET {path}"))


class JwtSettings(SettingsGroup, frozen=True):
    """How JSON Web Tokens are verified. For issuers with keys of their own, `jwt` is a list of such
    entries."""

    keys: str
    """The path or the URL of a JWKS document."""
    issuer: str | tuple[str, ...] | None = None
    """Required. The token's `iss` must be one of these."""
    audience: str | tuple[str, ...] | None = None
    """Required. The token's `audience_claim` must have one of these."""
    audience_claim: str = "aud"
    """The claim that names the application for which a token was issued. Some issuers use `client_id`."""
    algorithms: tuple[Algorithm, ...] = ("RS256",)
    """The signatures that are accepted."""
    subject_claim: str = "sub"
    """The claim that names the user. Here and below, `a.b` is the claim `b` inside of `a`."""
    scope_claim: str = "scope"
    """The claim that has the scopes, as a list or as one text."""
    split_scopes: bool | None = None
    """Whether a scope claim that is a single string is split at spaces into several scopes. By default only
    `scope` and `scp` are."""
    tier_claim: str = "tier"
    """The claim that has the user's tier, by which policies choose a rate. A token with several gets 401."""
    claims: tuple[str, ...] = ()
    """The claims to copy into the passport, the signed header that tells backends who the caller is."""

    @property
    def issuers(self) -> tuple[str, ...]:
        return _several(self.issuer)

    @property
    def audiences(self) -> tuple[str, ...]:
        return _several(self.audience)


class TlsSettings(SettingsGroup, frozen=True):
    """PEM files for the port that callers connect to."""

    certificate: str
    """The certificate, followed by any intermediate ones."""
    key: str
    """Its private key."""


class StoreTlsSettings(SettingsGroup, frozen=True):
    """PEM files for connections to the store."""

    ca: str | None = None
    """The authority that verifies the nodes. The default is the system's authorities."""
    certificate: str | None = None
    """A client certificate that authenticates the gateway, in place of `store_token`."""
    key: str | None = None
    """Its private key."""


class Settings(SettingsGroup, frozen=True):
    NOT_IN_FILE = ("file", "passport_keys", "jwt_list", "unused")

    file: str = "gateway.yaml"
    listen: str = "0.0.0.0:8080"
    """The address for callers."""
    tls: TlsSettings | None = None
    admin: str = "127.0.0.1:8081"
    """The address for `/livez`, `/readyz`, `/metrics` and `/openapi.json`. Keep callers away from it."""
    store: tuple[str, ...] = ()
    """Addresses of some nodes of the store."""
    store_tls: StoreTlsSettings | None = None
    store_token: str | None = None
    """Authenticates the gateway to the store."""
    policies_file: str | None = None
    """Where the rate limit policies are saved, for a start during an outage of the store."""
    without_policies: Literal["open", "closed"] = "closed"
    """What happens in an outage if no policies were ever seen: requests get 503, or with `open` they pass."""
    trusted_proxies: tuple[str, ...] = ()
    """Addresses or networks, like `10.0.0.0/8`, whose `X-Forwarded-For` is believed."""
    address_limit: str | None = None
    """Rate limit per IP address within this process, like "100/second"."""
    auth: Auth = "token"
    """How callers authenticate, unless a route or page says otherwise."""
    passport: Passport = "signed"
    """The form of `X-Passport`. `plain` is unsigned, and only for backends that nobody else can reach."""
    jwt: JwtSettings | None = None
    jwt_list: tuple[JwtSettings, ...] = ()
    """The entries of `jwt` if the file has a list there. The field `jwt` is then None."""
    cors: CorsSettings | None = None
    backends: dict[str, BackendSettings] = {}
    """The services behind the gateway."""
    routes: tuple[RouteSettings, ...] = ()
    """Which requests go to which backend."""
    pages: dict[str, PageSettings] = {}
    """Responses that are put together from several backends, by their paths."""
    passport_keys: str = ""
    """Set only by an environment variable, to keep these secrets out of the file."""
    unused: tuple[str, ...] = ()
    """Warnings about misspelt environment variables and other likely mistakes."""

    @property
    def store_endpoints(self) -> list[str]:
        """Return the store's addresses. With `store_tls`, those without a scheme get `https://`."""
        if self.store_tls is None:
            return list(self.store)
        return [each if "://" in each else f"https://{each}" for each in self.store]

    @property
    def jwt_sections(self) -> dict[str, JwtSettings]:
        """Each set of JWT keys with its settings, by its place in the file."""
        if self.jwt is not None:
            return {"jwt": self.jwt}
        return {f"jwt[{number}]": each for number, each in enumerate(self.jwt_list)}

    def auth_of(self, route: RouteSettings | PageSettings) -> Auth:
        return self.auth if route.auth is UNSET else route.auth

    def demands_of(self, route: RouteSettings | PageSettings) -> frozenset[str]:
        """What a caller needs to pass: a kind of token, and scopes. Empty for a public route."""
        auth = self.auth_of(route)
        return frozenset(() if auth == "none" else (auth, *(f"scope {each}" for each in route.scopes)))

    def passport_of(self, route: RouteSettings | PageSettings) -> Passport:
        return self.passport if route.passport is UNSET else route.passport

    @property
    def has_plain_passports(self) -> bool:
        return "plain" in {*map(self.passport_of, self.routes), *map(self.passport_of, self.pages.values())}

    def warnings(self) -> list[str]:
        """Messages about settings that are accepted but probably not intended."""
        found = list(self.unused)
        patterns = [each.match for each in self.routes if self.auth_of(each) == "token"]
        patterns += [path for path, each in self.pages.items() if self.auth_of(each) == "token"]
        if patterns and not self.store:
            found.append(
                f"all requests are rejected at {', '.join(patterns)}: tokens are looked up in the store; "
                f"set store, or auth to jwt or none"
            )
        for where, jwt in self.jwt_sections.items():
            if jwt.claims and not (self.passport_keys or self.has_plain_passports):
                found.append(f"{where}.claims reach no service: passports need KVGATEWAY_PASSPORT_KEYS")
        return found


def _several(names: str | tuple[str, ...] | None) -> tuple[str, ...]:
    return (names,) if isinstance(names, str) else names or ()


def origin_of(url: str) -> str:
    """Normalize a URL to `scheme://host:port`. Raises: ValueError."""
    problem = f'expected a URL like "http://users:9000", found {url!r}'
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError(problem) from None
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.username is not None:
        raise ValueError(problem)
    if parts.query or parts.fragment:
        raise ValueError(f"{problem}: the query comes from the request")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    if AMBIGUOUS_LETTERS.search(host):
        host = ascii_host(host)
    return f"{parts.scheme}://{host}:{port or (443 if parts.scheme == 'https' else 80)}"
