"""Separates the options of a command line from keys and values that merely begin with a dash, and reads the
arguments that stand for a file or for stdin."""

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

_OPTION = re.compile(r"--[A-Za-z][\w-]*(=.*)?|-[A-Za-z][A-Za-z-]*(=.*)?", re.DOTALL)
"""Matches what looks like an option, even a misspelt one, but not negative numbers, PEM blocks or YAML."""


class AfterDashes(str):
    """An argument that followed "--". Scripts put the text of others there."""

    __slots__ = ()


def as_typed(word: str) -> str:
    """The type of a click argument that may be `AfterDashes`, which click would turn into a plain str."""
    return word


def options_first(arguments: Sequence[str], parameters: Iterable[click.Parameter]) -> list[str]:
    """Reorders the arguments unambiguously: the options, then "--", then the other words in their order.

    If the last option lacks its value, the arguments are returned unchanged so that click reports the error.
    """
    options = _by_name(parameters)
    first, rest = list[str](), list[str]()
    words = iter(arguments)
    for word in words:
        if word == "--":
            rest += map(AfterDashes, words)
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


def misplaced_command(arguments: Sequence[str], parameters: Sequence[click.Parameter]) -> str | None:
    """Returns the problem if kvctl would take a word for itself that was probably meant for CMD, else None.

    This concerns commands like `lock NAME -- CMD...`, when "--" is missing or comes too early."""
    leading = [each for each in parameters if isinstance(each, click.Argument)]
    if not leading or leading.pop().type is not click.UNPROCESSED:
        return None
    options, count, has_value = _by_name(parameters), 0, False
    words = iter(arguments)
    for word in words:
        if word == "--":
            # It is fine if the next word begins with a dash: such a name or value has to follow "--".
            # And --text or --file says that there is a VALUE.
            if 0 < count < len(leading) and not (has_value or next(words, "-").startswith("-")):
                return f"{leading[count].human_readable_name} is missing: put it before --, and CMD after it"
            return None
        if not _is_option(word, options):
            count += 1
        elif count > len(leading):
            return f"{word.partition('=')[0]} may be an option of kvctl or of CMD: put -- before CMD"
        elif _consumes_next_word(word, options):
            next(words, None)
        has_value |= word in ("--text", "--file")
    return None


def value_argument[F: Callable[..., Any]](*, required: bool = True) -> Callable[[F], F]:
    """Adds VALUE to a command, with the options that `value_of` takes."""
    value = click.argument("value", type=as_typed, required=required)
    text = click.option("--text", "is_text", is_flag=True, help='VALUE is text, even "-" or "@x".')
    file = click.option("--file", "is_file", is_flag=True, help='VALUE is "-" or a file, with or without @.')
    return lambda function: value(text(file(function)))


def value_of(argument: str, *, is_text: bool = False, is_file: bool = False) -> bytes:
    """Returns the bytes of a VALUE argument: its text, stdin for "-", or a file's content for "@file"."""
    if is_text and is_file:
        raise click.UsageError("give either --text or --file")
    if is_file:
        return content_of(argument.removeprefix("@"))
    if not is_text and (argument == "-" or argument.startswith("@")):
        if isinstance(argument, AfterDashes):
            raise click.UsageError('after --, a VALUE that is "-" or begins with @ needs --text or --file')
        if argument == "-":
            return content_of(argument)
        if not argument.startswith("@@"):
            return _read(argument[1:], f"VALUE {argument}")
        argument = argument[1:]
    return argument.encode("utf-8", "surrogateescape")


def content_of(file: str) -> bytes:
    """Returns the bytes of a FILE argument, or stdin for "-"."""
    return _read(None, "stdin") if file == "-" else _read(file, file)


def _read(path: str | None, shown: str) -> bytes:
    from kvstore.base.user_files import read_all, read_file

    try:
        return read_all(sys.stdin.buffer, shown) if path is None else read_file(path)
    except OSError as error:
        raise click.UsageError(f"{shown}: {error.strerror or error}") from error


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
