"""Finds settings that are valid but probably not what their author meant. They only cause warnings."""

from __future__ import annotations

import re
from collections.abc import Iterator

from kvstore.gateway.settings import CorsSettings, PageSettings, Settings
from kvstore.gateway.steps.section_paths import PageParameters, placeholders_of
from kvstore.rules.patterns import METHODS


def likely_mistakes(parsed: Settings) -> Iterator[tuple[str, str]]:
    yield from _unknown_methods("cors", parsed.cors)
    yield from _guessed_splits(parsed)
    yield from _unfit_slots(parsed)
    for number, route in enumerate(parsed.routes):
        where = f"routes[{number}]"
        yield from _unknown_methods(f"{where}.cors", route.cors)
        for side, edit in (("request", route.request_headers), ("response", route.response_headers)):
            for name, value in edit.set.items() if edit else ():
                if "${" in value:
                    yield f"{where}.{side}_headers.set.{name}", "is sent as written: ${...} is not expanded"
    for path, page in parsed.pages.items():
        yield from _unknown_methods(f"pages.{path}.cors", page.cors)
        yield from _unfilled_words(f"pages.{path}", PageParameters(path, page.parameters), page)
        for name, section in page.sections.items():
            if found := re.search(r"/:(\w+)", section.path.partition("?")[0]):
                problem = f":{found[1]} is sent as written; a parameter is written {{{found[1]}}}"
                yield f"pages.{path}.sections.{name}.path", problem


def _guessed_splits(parsed: Settings) -> Iterator[tuple[str, str]]:
    for where, jwt in parsed.jwt_sections.items():
        if jwt.split_scopes is None and not re.search(r"(scopes?|scp)$", jwt.scope_claim, re.IGNORECASE):
            reading = "two scopes" if jwt.splits_scopes else "one scope"
            problem = (
                f'a single text like "Former Admin" in {jwt.scope_claim} counts as {reading}: '
                "set split_scopes to true for two, or to false for one"
            )
            yield f"{where}.scope_claim", problem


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


def _unfilled_words(where: str, parameters: PageParameters, page: PageSettings) -> Iterator[tuple[str, str]]:
    words = {name: placeholders_of(section.path) for name, section in page.sections.items()}
    for name in words:
        for word in sorted(set(words[name]) - parameters.names):
            problem = (
                f"{{{word}}} is sent as written. To let callers fill it in, add {word} to the page's "
                f"parameters; otherwise write %7B{word}%7D"
            )
            yield f"{where}.sections.{name}.path", problem
    for word in sorted(set(page.parameters).difference(*words.values())):
        yield f"{where}.parameters", f"no section's path has {{{word}}}"


def _unknown_methods(where: str, cors: CorsSettings | None) -> Iterator[tuple[str, str]]:
    for method in cors.methods if cors else ():
        if method != "*" and method.upper() not in METHODS:
            yield f"{where}.methods", f"{method!r} is not a known HTTP method"
