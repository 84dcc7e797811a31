"""Finds settings that are valid but probably not what their author meant. They only cause warnings."""

from collections.abc import Iterator

from kvstore.gateway.config.exposed_paths import bypassed_routes
from kvstore.gateway.settings import CorsSettings, Settings
from kvstore.gateway.steps.section_paths import placeholders_of
from kvstore.rules.patterns import METHODS


def likely_mistakes(parsed: Settings) -> Iterator[tuple[str, str]]:
    yield from _unknown_methods("cors", parsed.cors)
    yield from _unfit_slots(parsed)
    yield from bypassed_routes(parsed)
    for number, route in enumerate(parsed.routes):
        yield from _unknown_methods(f"routes[{number}].cors", route.cors)
    for path, page in parsed.pages.items():
        yield from _unknown_methods(f"pages.{path}.cors", page.cors)
        used = (placeholders_of(section.path) for section in page.sections.values())
        for word in sorted(set(page.parameters).difference(*used)):
            yield f"pages.{path}.parameters", f"no section's path has {{{word}}}"


def _unfit_slots(parsed: Settings) -> Iterator[tuple[str, str]]:
    for name, backend in parsed.backends.items():
        where, share = f"backends.{name}", backend.concurrent_per_caller
        if share and share >= backend.concurrent:
            yield f"{where}.concurrent_per_caller", f"has no effect: concurrent is only {backend.concurrent}"
        can_wait = [not route.streams for route in parsed.routes if route.backend == name]
        for path, page in parsed.pages.items():
            required = [each.required for each in page.sections.values() if each.backend == name]
            can_wait += required
            count = sum(required)
            if share and share < count and backend.queue is None:
                problem = f"is below the {count} required sections of {path}, which fails without a queue"
                yield f"{where}.concurrent_per_caller", problem
        if can_wait and not any(can_wait) and (share or backend.queue is not None):
            problem = "queue and concurrent_per_caller do not affect routes with streams or optional sections"
            yield where, problem


def _unknown_methods(where: str, cors: CorsSettings | None) -> Iterator[tuple[str, str]]:
    for method in cors.methods if cors else ():
        if method != "*" and method.upper() not in METHODS:
            yield f"{where}.methods", f"{method!r} is not a known HTTP method"
