"""Which words of a command line are options, and which are keys and values that only begin with a dash."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import click

_OPTION = re.compile(r"--[A-Za-z][\w-]*(=.*)?|-[A-Za-z][A-Za-z-]*(=.*)?", re.DOTALL)
"""What can be an option, known or misspelt. A number, a PEM block, YAML or "-Xmx2g -Xms1g" can't."""


def options_first(arguments: Sequence[str], parameters: Iterable[click.Parameter]) -> list[str]:
    """Return the arguments in an order that leaves nothing to guess: options, "--", and the rest as it was.

    Where the last option lacks its value they come back as they are, for click to say so.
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
            if _awaits_value(word, options):
                value = next(words, None)
                if value is None:
                    return list(arguments)
                first.append(value)
    return [*first, "--", *rest]


def repeated(arguments: Sequence[str], parameters: Iterable[click.Parameter]) -> list[click.Option]:
    """The options that take one value and were given different ones; click would keep only the last.

    Only the options before the first other word are looked at."""
    options = _by_name(parameters)
    values: dict[click.Option, set[str]] = {}
    words = iter(arguments)
    for word in words:
        if not _is_option(word, options):
            break
        if word.startswith("--"):
            name, _, value = word.partition("=")
        else:
            at = _taking_letter(word, options) or len(word) - 1
            name, value = f"-{word[at]}", word[at + 1 :]
        if _takes_value(options.get(name)):
            values.setdefault(options[name], set()).add(
                next(words, "") if _awaits_value(word, options) else value
            )
    return [option for option, given in values.items() if len(given) > 1 and not option.multiple]


def doubt_about_command(arguments: Sequence[str], parameters: Sequence[click.Parameter]) -> str | None:
    """For a command that ends with the words of a CMD: how these may have been misread."""
    leading = [each for each in parameters if isinstance(each, click.Argument)]
    if not leading or leading.pop().type is not click.UNPROCESSED:
        return None
    options, count = _by_name(parameters), 0
    words = iter(arguments)
    for word in words:
        if word == "--":
            # A name or value that begins with a dash has to stand behind it.
            if 0 < count < len(leading) and not next(words, "-").startswith("-"):
                return f"the first word after -- is taken as {leading[count].human_readable_name}, not as CMD"
            return None
        if not _is_option(word, options):
            count += 1
        elif count > len(leading):
            return f"{word.partition('=')[0]} is taken as an option of kvctl, not of CMD: put -- before CMD"
        elif _awaits_value(word, options):
            next(words, None)
    return None


def _by_name(parameters: Iterable[click.Parameter]) -> dict[str, click.Option]:
    return {name: each for each in parameters if isinstance(each, click.Option) for name in each.opts}


def _is_option(word: str, options: dict[str, click.Option]) -> bool:
    """`-n5` is one too, where -n takes a value."""
    has_value = _takes_value(options.get(word[:2])) and len(word.split()) == 1
    return has_value or _OPTION.fullmatch(word) is not None


def _awaits_value(word: str, options: dict[str, click.Option]) -> bool:
    """Whether the next word is the option's value."""
    if word.startswith("--"):
        return _takes_value(options.get(word))
    return _taking_letter(word, options) == len(word) - 1


def _taking_letter(word: str, options: dict[str, click.Option]) -> int | None:
    """Of letters that share a dash the first that takes a value takes what follows it, or the next word."""
    return next((at for at, letter in enumerate(word) if _takes_value(options.get(f"-{letter}"))), None)


def _takes_value(option: click.Option | None) -> bool:
    return option is not None and not option.is_flag and not option.count
