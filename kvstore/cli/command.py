"""kvctl's own kind of command and group: global options in any place, lazy loading, errors to exit codes."""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click
from click.core import ParameterSource

from kvstore.cli import exit_codes, failures, output
from kvstore.cli.arguments import doubt_about_command, options_first, repeated
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.output import FORMS
from kvstore.errors import KvError

_VALUE_NAMES = ("endpoints", "timeout_s", "output", "context", "ca_file", "cert_file", "key_file")
_GLOBAL_NAMES = (*_VALUE_NAMES, "is_quiet", "is_plain")

_TLS_FILES = {
    "ca": "With https: the authority whose certificates the nodes show; default the system's.",
    "cert": "With https: a certificate to show.",
    "key": "The certificate's key, where it is not in the same file.",
}


def global_options(*, is_hidden: bool = False) -> list[click.Parameter]:
    """The options that every command takes, before or after its name."""
    return [
        _Option(
            ["--endpoints"],
            metavar="[https://]HOST:PORT,…",
            envvar=None if is_hidden else "KVCTL_ENDPOINTS",
            help="Nodes to ask; any will do.  [env KVCTL_ENDPOINTS; default 127.0.0.1:7401]",
            hidden=is_hidden,
        ),
        _Option(
            ["--timeout", "timeout_s"],
            type=DURATION,
            metavar="DURATION",
            envvar=None if is_hidden else "KVCTL_TIMEOUT",
            help="Deadline of the command, retries included.  [env KVCTL_TIMEOUT; default 5s]",
            hidden=is_hidden,
        ),
        _Option(
            ["-o", "--output"],
            type=click.Choice(FORMS),
            envvar=None if is_hidden else "KVCTL_OUTPUT",
            help="Form of the data on stdout; the default depends on the command.",
            hidden=is_hidden,
        ),
        _Option(
            ["--context"],
            metavar="NAME",
            envvar=None if is_hidden else "KVCTL_CONTEXT",
            help="Take endpoints, token, timeout, TLS files from [NAME] in ~/.config/kvctl/contexts.toml.",
            hidden=is_hidden,
        ),
        *(
            _Option(
                [f"--{name}", f"{name}_file"],
                metavar="FILE",
                envvar=None if is_hidden else f"KVCTL_{name.upper()}",
                help=f"{text}  [env KVCTL_{name.upper()}]",
                hidden=is_hidden,
            )
            for name, text in _TLS_FILES.items()
        ),
        click.Option(
            ["-q", "--quiet", "is_quiet"], is_flag=True, help="No hints on stderr.", hidden=is_hidden
        ),
        click.Option(["--no-color", "is_plain"], is_flag=True, help="No colours.", hidden=is_hidden),
    ]


def take_globals(context: click.Context) -> Settings:
    """Move the global options out of a command's parameters into the settings of the run."""
    settings = context.ensure_object(Settings)
    given = {name: context.params.pop(name, None) for name in _GLOBAL_NAMES}
    for name in _VALUE_NAMES:
        if given[name] is not None:
            setattr(settings, name, given[name])
            settings.named_by[_spoken(name)] = _named_by(context, name)
    settings.is_quiet = settings.is_quiet or bool(given["is_quiet"])
    settings.has_color = settings.has_color and not given["is_plain"] and "NO_COLOR" not in os.environ
    if not settings.has_color:
        context.color = False
    return settings


def _spoken(parameter: str) -> str:
    """An option's name without its unit or kind, which tell its parameter from others such as a KEY."""
    return parameter.removesuffix("_s").removesuffix("_file")


def _named_by(context: click.Context, parameter: str) -> str:
    """How a user calls the place that a global option's value comes from."""
    name = _spoken(parameter)
    is_variable = context.get_parameter_source(parameter) is ParameterSource.ENVIRONMENT
    return f"KVCTL_{name.upper()}" if is_variable else f"--{name}"


def _check_repeats(context: click.Context, arguments: list[str]) -> None:
    """A global option may come from an alias and be overridden, so a repeated one is only a warning."""
    for option in () if context.resilient_parsing else repeated(arguments, context.command.params):
        name = max(option.opts, key=len)
        if not isinstance(option, _Option):
            raise click.UsageError(f"{name} is given more than once, but takes only one value.", context)
        output.warn(f"{name} is given more than once: only the last value counts")


def warn_unused(where: str, *parameters: str) -> None:
    """Say that these options of the running command have no effect, if the user has typed them."""
    context = click.get_current_context()
    typed = {
        max(each.opts, key=len): None
        for level in (context, context.find_root())
        for each in level.command.params
        if each.name in parameters and level.get_parameter_source(each.name) is ParameterSource.COMMANDLINE
    }
    for name in typed:
        output.warn(f"{name} has no effect {where}")


class _Option(click.Option):
    def get_error_hint(self, ctx: click.Context | None) -> str:
        """Name the variable if that is where a wrong value is."""
        if ctx is not None and self.envvar:
            return _named_by(ctx, self.name)
        return super().get_error_hint(ctx)


class Command(click.Command):
    """Takes the global options too, as users write them on either side of a command's name."""

    def __init__(self, *arguments: Any, is_write: bool = False, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._is_write = is_write
        taken = {name for parameter in self.params for name in parameter.opts}
        self.params += [each for each in global_options(is_hidden=True) if not taken & set(each.opts)]

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        """Whatever is wrong, no error repeats an argument that may be a value."""
        # Else click would print the arguments that are too many.
        context.allow_extra_args = True
        parameters = self.get_params(context)
        ordered = options_first(args, parameters)
        _check_repeats(context, ordered)
        if not context.resilient_parsing and (doubt := doubt_about_command(args, parameters)):
            output.warn(doubt)
        try:
            rest = super().parse_args(context, ordered)
        except click.NoSuchOption as error:
            dashes = "A key or value that begins with a dash goes behind --"
            raise click.UsageError(f"{error.format_message()} {dashes}.", context) from None
        if rest and not context.resilient_parsing:
            raise click.UsageError(
                f"{len(rest)} argument(s) too many. A value with blanks needs quotes.", context
            )
        return rest

    def invoke(self, context: click.Context) -> Any:
        take_globals(context)
        try:
            return super().invoke(context)
        except KvError as error:
            raise failures.of_error(error, is_write=self._is_write) from error

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(context, formatter)
        formatter.write_paragraph()
        formatter.write_text("Global options (--endpoints, --timeout, -o, …): kvctl --help")


class LazyGroup(click.Group):
    """A group whose commands are named in a table and imported when they are called.

    `table` maps a name to ("module:attribute", one line of help).
    """

    command_class = Command

    def __init__(
        self, *arguments: Any, table: dict[str, tuple[str, str]] | None = None, **keywords: Any
    ) -> None:
        super().__init__(*arguments, **keywords)
        self._table = table or {}

    def list_commands(self, context: click.Context) -> list[str]:
        return [*self._table, *super().list_commands(context)]

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        if name not in self._table:
            return super().get_command(context, name)
        module, _, attribute = self._table[name][0].partition(":")
        found: click.Command = getattr(importlib.import_module(module), attribute)
        return found

    def resolve_command(
        self, context: click.Context, arguments: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(context, arguments)
        except click.UsageError as error:
            import difflib

            near = difflib.get_close_matches(arguments[0], self.list_commands(context), 1)
            text = f"{error.message} Did you mean {near[0]!r}?" if near else error.message
            raise click.UsageError(text, context) from None

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the table without importing anything."""
        rows = [(name, line) for name, (_, line) in self._table.items()]
        for name, command in sorted(self.commands.items()):
            if not command.hidden:
                rows.append((name, command.get_short_help_str(80)))
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class Root(LazyGroup):
    """The program: turns our errors into messages and exit codes."""

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        _check_repeats(context, args)
        with _escaping_errors():
            return super().parse_args(context, args)

    def invoke(self, context: click.Context) -> Any:
        take_globals(context)
        try:
            with _escaping_errors():
                return super().invoke(context)
        except UnicodeEncodeError as error:
            raise failures.Failure(
                "a name or other text in the input is not UTF-8", exit_codes.USAGE
            ) from error
        except RecursionError:
            raise failures.Failure("the input is nested too deeply", exit_codes.USAGE) from None
        except KeyboardInterrupt:
            raise failures.Quiet(exit_codes.INTERRUPTED) from None
        except BrokenPipeError:
            # Whoever read our output has seen enough.
            output.abandon()
            raise failures.Quiet(exit_codes.OK) from None
        except OSError as error:
            # A file, or where our output goes: what the network does to us is a KvError.
            output.abandon()
            raise failures.Failure(f"{error.filename or 'stdout'}: {error.strerror or error}") from error


@contextmanager
def _escaping_errors() -> Iterator[None]:
    """click prints the errors of usage itself, and they may quote what the user gave."""
    try:
        yield
    except click.UsageError as error:
        text = error.format_message()
        if output.escaped(text) == text:
            raise
        raise click.UsageError(output.escaped(text), error.ctx) from None


def pass_settings(function: Callable[..., Any]) -> Callable[..., Any]:
    """Hand the run's `Settings` to a command as its first argument."""
    return click.make_pass_decorator(Settings, ensure=True)(function)
