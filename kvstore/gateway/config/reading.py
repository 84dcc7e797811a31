"""Parses gateway.yaml and the KVGATEWAY_ environment variables into `Settings`."""

import re
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvstore.base.config import conversion
from kvstore.base.config.blanks import check_blanks
from kvstore.base.config.errors import ConfigError, printable
from kvstore.base.config.yaml_scalars import schema_of
from kvstore.base.config.yaml_text import read_yaml, shown
from kvstore.gateway.config.checks import contradictions, idle_settings
from kvstore.gateway.config.likely_mistakes import likely_mistakes
from kvstore.gateway.settings import JwtSettings, Settings

PREFIX: Final = "KVGATEWAY_"
_LISTS: Final = ("store", "trusted_proxies", "jwt.algorithms")
_TEXTS: Final = (
    *("listen", "admin", "auth", "address_limit", "passport", "passport_keys", "store_token"),
    *("jwt.issuer", "jwt.audience", "jwt.keys"),
    *("policies_file", "without_policies"),
    *("tls.certificate", "tls.key", "store_tls.ca", "store_tls.certificate", "store_tls.key"),
)
SETTABLE: Final = {path.replace(".", "_"): path for path in (*_TEXTS, *_LISTS, "routes")}
"""The path of each setting, by the name of its environment variable (in lower case, without the prefix)."""
MAY_BE_EMPTY: Final = (
    *("listen", "admin", "tls", "store", "store_token", "policies_file", "trusted_proxies", "auth", "jwt"),
    *("cors", "backends", "routes", "pages", "store_tls", "store_tls.certificate", "store_tls.key"),
    "passport",
    *("backends.*.health", "backends.*.tls", "backends.*.tls.certificate", "backends.*.tls.key"),
    *("routes.idempotency", "routes.request_headers", "routes.response_headers"),
)
"""The settings that may be left blank. A blank setting takes its default, so do not add a setting whose
default admits more callers than an explicit value would."""
_ROUTE: Final = re.compile(r"(.+?)=(https?://[^,]+)")


def parse(content: bytes | str | None, file: str, environment: Mapping[str, str]) -> Settings:
    """`content` is None if there is no file. Raises: ConfigError."""
    warnings: list[str] = []
    schema, harmless = schema_of(Settings), list(MAY_BE_EMPTY)
    tree = None if content is None else read_yaml(content, file, schema)
    if not isinstance(tree, dict | None):
        raise ConfigError(file, "", f"expected a mapping with backends and routes, found {shown(tree)}")
    written = tree or {}
    tree = {name: value for name, value in written.items() if not _is_left_empty(name, value)}
    if isinstance(tree.get("store_tls"), str):  # a plain path names the CA, like `tls=` of the Python client
        tree["store_tls"] = {"ca": tree["store_tls"]}
    passport_keys = ""
    for variable, name, text in conversion.variables_of(environment, PREFIX):
        if not text:
            continue
        if name == "routes":
            _set_routes(tree, variable, text, file)
        elif name == "passport_keys":
            passport_keys = text
        elif path := SETTABLE.get(name):
            section = path.partition(".")[0]
            tree[section] = tree.get(section) or None  # a variable also overrides `tls: false`
            value = [each.strip() for each in text.split(",")] if path in _LISTS else text
            conversion.override(tree, path, value, file)
            harmless.append(path)
        else:
            warnings += conversion.misspelling(variable, PREFIX, list(SETTABLE))
    if isinstance(tree.get("store_token"), str):
        tree["store_token"] = tree["store_token"].strip()
    listed = tree.pop("jwt") if isinstance(tree.get("jwt"), list) else []
    parsed: Settings = msgspec.structs.replace(
        conversion.convert(tree, Settings, file),
        jwt_list=conversion.convert(listed, tuple[JwtSettings, ...], file, "jwt"),
        file=file,
        passport_keys=passport_keys,
    )
    check_blanks(content or "", file, schema, written, harmless)
    for path, problem in contradictions(parsed):
        raise ConfigError(file, path, problem)
    doubts = (*idle_settings(parsed), *likely_mistakes(parsed))
    warnings += [printable(f"{path}: {problem}") for path, problem in doubts]
    return msgspec.structs.replace(parsed, unused=tuple(warnings))


def _is_left_empty(name: str, value: Any) -> bool:
    if name in ("backends", "pages"):
        return not value
    return value is None and name not in Settings.NOT_IN_FILE


def _set_routes(tree: dict[str, Any], variable: str, text: str, file: str) -> None:
    """Replace the file's routes by those in `PATTERN=URL,PATTERN=URL`, and add a backend for each URL."""
    backends = conversion.convert(tree.get("backends", {}), dict[str, Any], file, "backends")
    routes = []
    for pair in text.split(","):
        match = _ROUTE.fullmatch(pair.strip())
        if match is None:
            problem = f"expected pairs like '/api/v1/*=http://users:9000', found {pair.strip()!r}"
            raise ConfigError(f"environment variable {variable}", "", problem)
        backends.setdefault(match[2], {"urls": [match[2]]})
        routes.append({"match": match[1].strip(), "backend": match[2]})
    tree |= {"backends": backends, "routes": routes}
