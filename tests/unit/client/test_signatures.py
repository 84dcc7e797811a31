"""Users' tools evaluate the annotations of public names. A module whose public annotations have names that
exist only for the type checker must therefore keep them as strings, with the future import."""

import importlib
import inspect
from types import FunctionType
from unittest import mock

import pytest

from kvstore import apps, client

MODULES = [
    "kvstore.apps",
    "kvstore.apps.django.cache",
    "kvstore.apps.django.sessions",
    "kvstore.apps.limits_storage",
    "kvstore.client",
    "kvstore.client.op",
    "kvstore.errors",
    "kvstore.gateway.passport",
    "kvstore.testing",
    "kvstore.testing.async_plugin",
    "kvstore.testing.plugin",
]
LATE_NAMES = {
    "kvstore.apps": list(apps._FIRST_USED),
    "kvstore.client": [name for names in client._LAZY.values() for name in names],
    "kvstore.testing": ["Cluster"],
}


@pytest.mark.parametrize("module_name", MODULES)
def test_tools_can_read_the_annotations_of_every_public_name(module_name):
    module = importlib.import_module(module_name)
    names = {name for name in vars(module) if name[0] != "_"} | {*LATE_NAMES.get(module_name, ())}
    found = {name: getattr(module, name) for name in sorted(names)}
    found = {name: inspect.unwrap(each) if is_fixture(each) else each for name, each in found.items()}
    own = {name: each for name, each in found.items() if is_public_in(module_name, each)}
    assert own
    unreadable = []
    for name, thing in own.items():
        for path, part in parts_of(name, thing):
            try:
                inspect.get_annotations(part)
                if inspect.isfunction(part):
                    inspect.signature(part)
            except (NameError, TypeError, AttributeError) as error:
                unreadable.append(f"{path} of {part.__module__}: {error}")
    assert not unreadable, "\n".join(unreadable)
    for thing in own.values():
        mock.create_autospec(thing)


def is_fixture(thing):
    return type(thing).__module__.startswith("_pytest.")


def is_public_in(module_name, thing):
    """A package exports what it imports. A plain module offers only what it defines."""
    if not issubclass(type(thing), type | FunctionType):  # `isinstance` would load the settings of Django
        return False
    if module_name in LATE_NAMES:
        return thing.__module__.startswith("kvstore.")
    return thing.__module__ == module_name


def parts_of(name, thing):
    """The function itself, or the class with its bases and their public and special methods."""
    if inspect.isfunction(thing):
        yield name, thing
        return
    for base in thing.__mro__:
        if not base.__module__.startswith("kvstore."):
            continue
        yield name, base
        for member, value in vars(base).items():
            for holder in ("fget", "func", "__func__"):  # properties, cached ones, class and static methods
                value = getattr(value, holder, value)
            if inspect.isfunction(value) and (member[0] != "_" or member.endswith("__")):
                yield f"{name}.{member}", value
