"""Lists the names that programs rely on: routes, commands, Python calls, settings and metrics.

At a release, `python -m tests.compat.surface > tests/compat/surface.txt` records them.
"""

import contextlib
import importlib
import inspect
import io
import re
from collections.abc import Iterator
from typing import Any

import click
from prometheus_client.parser import text_string_to_metric_families

from kvstore.base.config.settings import describe_settings
from kvstore.cli.main import cli
from kvstore.gateway import __main__ as kvgateway
from kvstore.gateway.monitoring.metrics import GatewayMetrics
from kvstore.server import main as kvstored
from tests.support.api_node import ApiNode

type Entry = tuple[str, list[str]]
MODULES = ("kvstore.client", "kvstore.client.op", "kvstore.apps", "kvstore.gateway.passport")


def surface() -> dict[str, list[str]]:
    entries = [*_routes(), *_commands(cli, "kvctl"), *_programs(), *_python(), *_settings(), *_metrics()]
    return dict(sorted(entries))


def _routes() -> Iterator[Entry]:
    document = ApiNode().ask("GET", "/v1/openapi.json").content
    shared = document["components"].get("parameters", {})
    for path, methods in document["paths"].items():
        for method, route in methods.items():
            given = route.get("parameters", ())
            parameters = [shared[each["$ref"].split("/")[-1]] if "$ref" in each else each for each in given]
            names = [each["name"] for each in parameters if each["in"] != "path"]
            yield f"route {method.upper()} {re.sub('{.*?}', '{}', path)}", names


def _commands(command: click.Command, name: str) -> Iterator[Entry]:
    context = click.Context(command)
    options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
    flags = [flag for each in options for flag in (*each.opts, *each.secondary_opts)]
    yield f"command {name}", flags + _variables(command.get_help(context))
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from _commands(command.get_command(context, child), f"{name} {child}")


def _programs() -> Iterator[Entry]:
    for name, program in (("kvstored", kvstored), ("kvgateway", kvgateway)):
        with contextlib.redirect_stdout(io.StringIO()) as usage, contextlib.suppress(SystemExit):
            program.run(["--help"])
        flags = re.findall(r"^  (--[\w-]+)", usage.getvalue(), re.MULTILINE)
        yield f"command {name}", flags + _variables(usage.getvalue())


def _variables(text: str) -> list[str]:
    return sorted(set(re.findall(r"\bKV(?:CTL|GATEWAY|STORE)_[A-Z_]+", text)))


def _python() -> Iterator[Entry]:
    for module in map(importlib.import_module, MODULES):
        own = [name for name, _ in inspect.getmembers(module, inspect.isfunction) if name[0] != "_"]
        own = [name for name in own if getattr(module, name).__module__ == module.__name__]
        for name in getattr(module, "__all__", own):
            value, path = getattr(module, name), f"python {module.__name__}.{name}"
            yield path, _parameters(value)
            for member in dir(value) if inspect.isclass(value) else ():
                if member[0] != "_" and not hasattr(Exception, member) and not hasattr(tuple, member):
                    yield f"{path}.{member}", _parameters(getattr(value, member, None))


def _parameters(function: Any) -> list[str]:
    """`0:key` is a positional parameter, `key` a keyword parameter, and `key?` an optional parameter."""
    try:
        parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    except TypeError, ValueError:
        return []
    parts = []
    for place, each in enumerate(parameters):
        if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            parts.append(f"{place}:{each.name}")
        if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            parts.append(each.name)
        if each.default is not each.empty:
            parts.append(f"{each.name}?")
    return parts


def _settings() -> Iterator[Entry]:
    return ((f"setting {path}", []) for path, _default, _description in describe_settings())


def _metrics() -> Iterator[Entry]:
    for text in (ApiNode().ask("GET", "/metrics").body, GatewayMetrics().exposition()):
        families = text_string_to_metric_families(text.decode())
        yield from ((f"metric {each.name}", [each.type]) for each in families if each.name.startswith("kv"))


if __name__ == "__main__":
    for name, parts in surface().items():
        print(f"{name}: {' '.join(parts)}".rstrip())
