"""Builds from the settings the chain of steps (authentication, limits, proxying, ...) that requests pass."""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import UNSET

from kvstore.apps.web.callers import Callers, network_of
from kvstore.gateway import passport
from kvstore.gateway.call import Step
from kvstore.gateway.chain import Chain
from kvstore.gateway.registry import Registry, Upstream
from kvstore.gateway.settings import Auth, CorsSettings, PageSettings, RouteSettings, Settings
from kvstore.gateway.steps.authentication import Authentication, NoTokens, Verifier
from kvstore.gateway.steps.body import BodyHolder, BodyLimit
from kvstore.gateway.steps.browser_tokens import from_protocol, from_query
from kvstore.gateway.steps.cors import Cors
from kvstore.gateway.steps.idempotency import Idempotency, without_store
from kvstore.gateway.steps.identity_headers import IdentityHeaders
from kvstore.gateway.steps.issuers import ByIssuer
from kvstore.gateway.steps.pages import PAGE_ONLY_HEADERS, PageComposer, PageSection
from kvstore.gateway.steps.preflights import answer_options
from kvstore.gateway.steps.proxy import Proxy
from kvstore.gateway.steps.rate_limit import SharedLimits
from kvstore.gateway.steps.rewriting import Rewriting
from kvstore.gateway.steps.routes import Routes
from kvstore.gateway.steps.scopes import Scopes
from kvstore.gateway.steps.section_paths import PageParameters
from kvstore.gateway.steps.sticky import Sticky
from kvstore.gateway.steps.tokens import TokenAuthentication
from kvstore.rules.patterns import Pattern

_TOKEN_TAKERS: Final[dict[object, Step]] = {"protocol": from_protocol, "query": from_query}


class Parts(NamedTuple):
    """The objects that all chains of one process share. `tokens`, `limits` and `idempotency` are None if no
    store is configured."""

    registry: Registry
    bodies: BodyHolder
    via: str
    """The name of this process in Via headers, by which forwarding loops are detected."""
    now: Callable[[], float]
    call_later: Callable[..., Any]
    getrandbits: Callable[[int], int]
    tokens: TokenAuthentication | None = None
    limits: SharedLimits | None = None
    idempotency: Idempotency | None = None
    scheme: str = "http"
    """The scheme of the port that callers connect to."""


def assemble(settings: Settings, parts: Parts, verifiers: Mapping[str, Verifier]) -> Chain:
    """Build the chain, and apply the settings to `parts.registry`. `verifiers` has a JWT verifier for each of
    `settings.jwt_sections`."""
    parts.registry.configure(settings)
    upstreams = parts.registry.upstreams
    wall_s = time.time  # noqa: TID251 - tokens and passports expire by the wall clock
    authentications: dict[Auth, Step] = {"token": parts.tokens or Authentication(NoTokens(), wall_s)}
    if verifiers:
        authentications["jwt"] = _jwt_authentication(settings, verifiers, wall_s)
    keys = passport.parse_keys(settings.passport_keys) if settings.passport_keys else {}

    def steps(
        route: RouteSettings | PageSettings, dropped: frozenset[str], idempotency: Step | None = None
    ) -> list[Step]:
        """The steps that a request passes before it reaches its backend or page."""
        first: list[Step] = []
        if (cors := route.cors or settings.cors) is not None:
            first.append(Cors(cors))
        if isinstance(route, RouteSettings) and route.redirect_to_slash:
            first.append(Rewriting(route.strip_prefix or None).redirect_to_slash)
        dropped_with_key = dropped
        if (auth := settings.auth_of(route)) != "none":
            first += _authentication(route, authentications[auth])
            if not route.pass_token:  # only the header that held the verified token is removed
                dropped, dropped_with_key = dropped | {"authorization"}, dropped | {"x-api-key"}
        if route.scopes:
            first.append(Scopes(route.scopes))
        if parts.limits is not None:
            first.append(parts.limits)
        first.append(parts.bodies)
        if idempotency is not None:
            first.append(idempotency)
        is_plain = settings.passport_of(route) == "plain"
        first.append(IdentityHeaders(parts.via, keys, wall_s, dropped, dropped_with_key, is_plain=is_plain))
        return first

    routes: list[tuple[Pattern, Sequence[Step]]] = []
    hosts: dict[Pattern, str] = {}
    demands: dict[Pattern, frozenset[str]] = {}
    for path, page in settings.pages.items():
        sections = {
            name: PageSection(
                _through(upstreams[each.backend], path, name, parts),
                each.path,
                each.required,
                each.fallback,
            )
            for name, each in page.sections.items()
        }
        parameters = PageParameters(path, page.parameters)
        last = PageComposer(parameters, sections, page.budget, parts.now, parts.call_later)
        before = steps(page, PAGE_ONLY_HEADERS)
        pattern = page.pattern(path)
        hosts[pattern], demands[pattern] = page.host_name, settings.demands_of(page)
        routes.append((pattern, [*before, answer_options, last]))
    for route in settings.routes:
        pattern = route.pattern()
        hosts[pattern], demands[pattern] = route.host_name, settings.demands_of(route)
        before = steps(route, frozenset(), _idempotency(route, parts))
        if route.body_bytes_max is not UNSET:
            before.insert(before.index(parts.bodies), BodyLimit(route.body_bytes_max))
        routes.append((pattern, [*before, *_to_backend(route, parts, route.cors or settings.cors)]))
    parts.registry.route_names = {pattern.text for pattern, _ in routes}
    callers = Callers(map(network_of, settings.trusted_proxies))
    address_limit = parts.registry.address_limit
    return Chain(
        Routes(routes, hosts, demands),
        callers,
        parts.getrandbits,
        parts.scheme,
        address_limit,
        cors=None if settings.cors is None else Cors(settings.cors),
        has_cors=any(isinstance(each[0], Cors) for _, each in routes),
    )


def _authentication(route: RouteSettings | PageSettings, step: Step) -> list[Step]:
    token_from = route.token_from if isinstance(route, RouteSettings) else UNSET
    if token_from == "x-api-key" and isinstance(step, TokenAuthentication):
        return [partial(step, takes_bearer=False)]
    return [_TOKEN_TAKERS[token_from], step] if token_from in _TOKEN_TAKERS else [step]


def _jwt_authentication(
    settings: Settings, verifiers: Mapping[str, Verifier], wall_s: Callable[[], float]
) -> Step:
    steps = {where: Authentication(verifier, wall_s) for where, verifier in verifiers.items()}
    if len(steps) == 1:
        return next(iter(steps.values()))
    sections = settings.jwt_sections.items()
    return ByIssuer({issuer: steps[where] for where, jwt in sections for issuer in jwt.issuers})


def _idempotency(route: RouteSettings, parts: Parts) -> Step | None:
    if route.idempotency is None:
        return None
    if parts.idempotency is None:
        return without_store
    is_per_host = route.preserve_host or route.host_name.startswith("*")
    return partial(parts.idempotency, is_per_host=True) if is_per_host else parts.idempotency


def _through(upstream: Upstream, page: str, section: str, parts: Parts) -> list[Step]:
    """The steps of a section. An optional section has its own view of the backend."""
    backend, shedder = upstream
    own = parts.registry.section_backends.get((page, section))
    queue, proxy = parts.registry.queues.get(backend.name), Proxy(own or backend, parts.now, shedder.offer)
    if own is None:
        return [queue or shedder, proxy]
    lend = partial(shedder.lend, f"{section} of {page}")
    return [lend, proxy] if queue is None else [queue.give_way, lend, proxy]


def _to_backend(route: RouteSettings, parts: Parts, cors: CorsSettings | None) -> list[Step]:
    registry, has_streams = parts.registry, route.streams is not UNSET
    upstream = (
        registry.stream_upstreams[route.pattern().text] if has_streams else registry.upstreams[route.backend]
    )
    edits = route.request_headers, route.response_headers, route.rewrite_cookie_paths
    changes = route.strip_prefix or None, route.preserve_host, *edits
    proxy = Proxy(
        upstream.backend,
        parts.now,
        upstream.shedder.offer,
        has_streams=has_streams,
        timeout_s=route.timeout or None,
        stream_idle_s=route.stream_idle or None,
        rewriting=Rewriting(*changes) if any(changes) else None,
    )
    admit: Step = upstream.shedder if has_streams else registry.queues.get(route.backend, upstream.shedder)
    if route.sticky is UNSET:
        return [admit, proxy]
    sticky = Sticky(route.sticky, upstream.backend, is_cross_site=cors is not None and cors.credentials)
    return [admit, partial(proxy.stick, sticky)]
