"""Separates the options of a command line from keys and values that merely begin with a dash."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import click

_OPTION = re.compile(r"--[A-Za-z][\w-]*(=.*)?|-[A-Za-z][A-Za-z-]*(=.*)?", re.DOTALL)
"""Matches what looks like an option, even a misspelt one, but not negative numbers, PEM blocks or YAML."""


def options_first(arguments: Sequence[str], parameters: Iterable[click.Parameter]) -> list[str]:
    """Reorders the arguments unambiguously: the options, then "--", then the other words in their order.

    If the last option lacks its value, the arguments are returned unchanged so that click reports the error.
    """
    options = _by_name(parameters)
    first, rest = list[str](), list[str]()
    words = iter(arguments)
    for word in words:
        if word == "--":
            rest += words
        elif not _is_option(word, options):
            rest.append(word)
        else:
            first.append(word)
            if _consumes_next_word(word, options):
                value = next(words, None)
                if value is None:
                    return list(arguments)
                first.append(value)
    return [*first, "--", *rest]


def repeated(arguments: Sequence[str], parameters: Iterable[click.Parameter]) -> list[click.Option]:
    """Returns the options that take a single value but were given several different values. click would
    silently keep only the last value.

    The search stops at the first word that is not an option."""
    options = _by_name(parameters)
    values: dict[click.Option, set[str]] = {}
    words = iter(arguments)
    for word in words:
        if not _is_option(word, options):
            break
        if word.startswith("--"):
            name, _, value = word.partition("=")
        else:
            at = _letter_with_value(word, options) or len(word) - 1
            name, value = f"-{word[at]}", word[at + 1 :]
        if _takes_value(options.get(name)):
            values.setdefault(options[name], set()).add(
                next(words, "") if _consumes_next_word(word, options) else value
            )
    return [option for option, given in values.items() if len(given) > 1 and not option.multiple]


def misplaced_command_warning(arguments: Sequence[str], parameters: Sequence[click.Parameter]) -> str | None:
    """Returns a warning if kvctl would take a word for itself that was probably meant for CMD, else None.

    This concerns commands like `lock NAME -- CMD...`, when "--" is missing or comes too early."""
    leading = [each for each in parameters if isinstance(each, click.Argument)]
    if not leading or leading.pop().type is not click.UNPROCESSED:
        return None
    options, count = _by_name(parameters), 0
    words = iter(arguments)
    for word in words:
        if word == "--":
            # No warning if the next word begins with a dash: such a name or value has to follow "--".
            if 0 < count < len(leading) and not next(words, "-").startswith("-"):
                return f"the first word after -- is taken as {leading[count].human_readable_name}, not as CMD"
            return None
        if not _is_option(word, options):
            count += 1
        elif count > len(leading):
            return f"{word.partition('=')[0]} is taken as an option of kvctl, not of CMD: put -- before CMD"
        elif _consumes_next_word(word, options):
            next(words, None)
    return None


def _by_name(parameters: Iterable[click.Parameter]) -> dict[str, click.Option]:
    return {name: each for each in parameters if isinstance(each, click.Option) for name in each.opts}


def _is_option(word: str, options: dict[str, click.Option]) -> bool:
    """Whether the word is an option. A short option with an attached value, like `-n5`, counts too."""
    has_value = _takes_value(options.get(word[:2])) and len(word.split()) == 1
    return has_value or _OPTION.fullmatch(word) is not None


def _consumes_next_word(word: str, options: dict[str, click.Option]) -> bool:
    """Whether the next word is the option's value."""
    if word.startswith("--"):
        return _takes_value(options.get(word))
    return _letter_with_value(word, options) == len(word) - 1


def _letter_with_value(word: str, options: dict[str, click.Option]) -> int | None:
    """In short options like `-abc`, returns the index of the first letter that takes a value."""
    return next((at for at, letter in enumerate(word) if _takes_value(options.get(f"-{letter}"))), None)


def _takes_value(option: click.Option | None) -> bool:
    return option is not None and not option.is_flag and not option.count
