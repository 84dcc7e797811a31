"""settings.md: from the structs of cluster.yaml and gateway.yaml, and the parsers of the two servers."""

import argparse
import json
from types import NoneType, UnionType
from typing import Annotated, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from kvstore.base.config import reading as node_reading
from kvstore.base.config import settings as node
from kvstore.base.config.conversion import SettingsGroup
from kvstore.gateway import __main__ as kvgateway
from kvstore.gateway import settings as gateway
from kvstore.gateway.config import reading as gateway_reading
from kvstore.server import main as kvstored
from tests.reference.markdown import (
    codes,
    duration,
    link,
    number,
    page,
    paragraph,
    prose,
    sentence,
    size,
    table,
)
from tests.reference.source import attribute_texts, definition_of

INTRODUCTION = """Every setting of a node and of the gateway, with its default and the values that it takes.
[Change a setting](../operations/deploy.md#change-a-setting) says how to apply one to a running cluster, and
[Limits](limits.md) what happens to a request beyond a limit."""
NODE = """All nodes get the same file, which `kvctl init` writes. `limits.key_bytes_max` is the entry
`key_bytes_max` of the section `limits`. Write sizes and times as plain numbers, in the unit that the name
has. An environment variable overrides the file. A node also refuses values that contradict each other."""
GATEWAY = f"""[The gateway](../gateway/reference.md#the-file) has a whole file. A duration is seconds, or text
like `750ms` or `2m`, up to {duration(gateway.DURATION_MS_MAX)}. A size is bytes, or text like `64KiB`. An
environment variable overrides the file, and separates the items of a list by commas. `KVGATEWAY_ROUTES` has
pairs like `/api/*=http://users:9000`.
[`KVGATEWAY_PASSPORT_KEYS`](../gateway/reference.md#what-a-service-sees) has no setting in the file."""
COLUMNS = ("setting", "default", "values", "meaning", "variable")
SHAPES = {"": "a section", "[]": "a list of sections", ".NAME": "sections by name"}
WORDS = {
    str: "text",
    bool: "`true`, `false`",
    gateway.Seconds: "duration",
    gateway.CacheSeconds: "duration, or 0",
    gateway.Bytes: "size",
}


def write():
    node_variables = variables(node_reading.ENVIRONMENT_PREFIX, node_reading.SETTABLE)
    gateway_variables = variables(gateway_reading.PREFIX, gateway_reading.SETTABLE)
    parts = {
        "cluster.yaml": [paragraph(NODE), *sections(node.Config, "", node_variables, {})],
        "Options of kvstored": [options(kvstored.command_line())],
        "gateway.yaml": [
            paragraph(GATEWAY),
            *sections(gateway.Settings, "", gateway_variables, {}, "Gateway: "),
        ],
        "Options of kvgateway": [options(kvgateway.command_line())],
    }
    blocks = (block for title, part in parts.items() for block in (f"## {title}", *part))
    return page("Settings", paragraph(INTRODUCTION), paragraph(" · ".join(map(link, parts))), *blocks)


def variables(prefix, settable):
    return {path: f"`{prefix}{name.upper()}`" for name, path in settable.items()}


def sections(group, prefix, variable_of, headings, label=""):
    """The table of a group, then those of the groups in it. `headings` has that of each earlier group, and
    `label` begins the new ones."""
    rows, inner_groups = [], []
    texts = {}
    for base in (*group.__bases__, group):
        texts |= attribute_texts(definition_of(base).body)
    hints = get_type_hints(group, include_extras=True)
    for field in msgspec.structs.fields(group):
        if field.name in group.NOT_IN_FILE:
            continue
        path, hint = prefix + field.name, hints[field.name]
        notes = [sentence(each) for each in getattr(hint, "__metadata__", ()) if isinstance(each, str)]
        text = texts.get(field.name) or "".join(notes)
        if found := group_in(hint):
            inner, suffix = found
            if inner not in headings:
                headings[inner] = f"{label}`{path}`"
                inner_groups.append((inner, f"{path}{suffix}."))
                if not (text or suffix or field.required):
                    continue  # The row would only repeat the heading and summary of the section.
            text, values = text or summary_of(inner), link(headings[inner], SHAPES[suffix])
        else:
            values = values_of(hint, field.name)
        assert text, f"{group.__name__}.{field.name} has no description"
        default = default_of(field)
        if path in node.AUTO_SETTINGS:
            default, values = "`auto`", f"{values}, or `auto`"
        rows.append((f"`{path}`", default, values, prose(text), variable_of.get(path, "")))
    count = 5 if any(row[4] for row in rows) else 4
    yield table(COLUMNS[:count], (row[:count] for row in rows))
    for inner, inner_prefix in inner_groups:
        yield f"{'####' if prefix else '###'} {headings[inner]}"
        yield paragraph(prose(summary_of(inner)))
        yield from sections(inner, inner_prefix, variable_of, headings, label)


def summary_of(group):
    assert group.__doc__, f"{group.__name__} has no docstring"
    return group.__doc__


def group_in(hint):
    """The group that a setting holds, if any, and what stands between its name and those of the group."""
    if isinstance(hint, type) and issubclass(hint, SettingsGroup):
        return hint, ""
    for inner in filter(None, map(group_in, get_args(hint))):
        return inner[0], {tuple: "[]", dict: ".NAME"}.get(get_origin(hint), inner[1])
    return None


def default_of(field):
    value = field.default
    if field.required:
        return "required"
    if isinstance(value, bool):
        return f"`{json.dumps(value)}`"
    if isinstance(value, gateway.Seconds):
        return f"`{duration(round(value * 1000)).replace(' ', '').replace('min', 'm')}`"
    if isinstance(value, int | float):
        plain = f"`{number(value).replace(',', '')}`"
        return f"{plain} ({size(value)})" if "bytes" in field.name and value >= 1024 else plain
    if isinstance(value, tuple) and value:
        return f"{value[0]} and above" if isinstance(value[0], int) else f"`{json.dumps(value)}`"
    return f"`{value}`" if isinstance(value, str) and value else ""


def values_of(hint, name):
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        bounds = next((each for each in arguments[1:] if isinstance(each, msgspec.Meta)), None)
        is_range = bounds is not None and arguments[0] in (int, float)
        return range_of(bounds, name) if is_range else values_of(arguments[0], name)
    if origin in (Union, UnionType):
        choices = (each for each in arguments if each not in (NoneType, msgspec.UnsetType))
        return ", or ".join(values_of(each, name) for each in choices)
    if origin is Literal:
        return codes(arguments)
    if origin is tuple:
        return f"list of {values_of(arguments[0], name)}"
    if origin is dict:
        return f"{values_of(arguments[1], name)} by name"
    return WORDS.get(hint, "any")


def range_of(bounds, name):
    def show(value):
        if "bytes" in name:
            return size(value)
        return f"2^{value.bit_length() - 1}" if value > 10**9 and value.bit_count() == 1 else number(value)

    if bounds.le is None:
        return f"{show(bounds.ge)} or more"
    low = f"above {show(bounds.gt)}, up" if bounds.ge is None else show(bounds.ge)
    return f"{low} to {show(bounds.le)}"


def options(parser):
    rows = []
    for group in parser._action_groups:
        for action in group._group_actions:
            if isinstance(action, argparse._HelpAction) or action.help == argparse.SUPPRESS:
                continue
            assert action.help, f"{action.option_strings} has no help"
            value = "|".join(action.choices or ()) or action.metavar
            condition = f"{group.title}: " if group.title.startswith("with ") else ""
            rows.append(
                (
                    f"`{' '.join(filter(None, (*action.option_strings, value)))}`",
                    sentence(condition + action.help),
                )
            )
    return table(("option", "meaning"), rows)
