"""Subclasses of click's command and group: global options anywhere, lazy loading, errors as exit codes."""

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import click
from click.core import ParameterSource

from kvstore.cli import exit_codes, failures, output
from kvstore.cli.arguments import misplaced_command, options_first, repeated
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.output import FORMS
from kvstore.errors import KvError

_VALUE_NAMES = ("endpoints", "timeout_s", "output", "context", "ca_file", "cert_file", "key_file")
_GLOBAL_NAMES = (*_VALUE_NAMES, "accepts_stale", "is_quiet", "is_plain")

_TLS_FILES = (
    ("ca", "KVCTL_CA", "With https: CA certificate to verify the nodes with; default: the system's CAs."),
    ("cert", "KVCTL_CERT", "With https: client certificate."),
    ("key", "KVCTL_KEY", "Private key of the client certificate, if it is in a separate file."),
)

type Table = dict[str, tuple[str, str]]
"""Maps a command's name to ("module:attribute", one-line help)."""

_SYNONYMS = (("del", "rm", "delete", "remove"), ("ls", "list"), ("put", "set"))
"""The words of a row are interchangeable: any of them runs the group's command that has one of these
names."""
_NEED_UNIX = ("demo", "backup", "wal", "quarantine", "aside")
"""These start nodes, or lock and sync files."""


def require_unix(what: str) -> None:
    from kvstore.base import windows

    if refusal := windows.refusal(what):
        raise failures.Failure(refusal)


def global_options(*, is_hidden: bool = False) -> list[click.Parameter]:
    """Returns the options that every command accepts.

    Subcommands pass `is_hidden`. Their copies of the options are left out of --help and ignore the
    environment. Otherwise a variable would override an option given before the subcommand's name."""

    def option(*names: str, variable: str, **more: Any) -> click.Option:
        return _GlobalOption(names, envvar=None if is_hidden else variable, hidden=is_hidden, **more)

    def flag(*names: str, help: str) -> click.Option:
        return click.Option(names, is_flag=True, help=help, hidden=is_hidden)

    return [
        option(
            "--endpoints",
            variable="KVCTL_ENDPOINTS",
            metavar="[https://]HOST:PORT,…",
            help="Nodes to connect to; name several to outlast the failure of one.  "
            "[env KVCTL_ENDPOINTS; default 127.0.0.1:7401]",
        ),
        option(
            "--timeout",
            "timeout_s",
            variable="KVCTL_TIMEOUT",
            type=DURATION,
            help="Deadline of the command, retries included.  [env KVCTL_TIMEOUT; default 5s]",
        ),
        option(
            "-o",
            "--output",
            variable="KVCTL_OUTPUT",
            type=click.Choice(FORMS),
            help="Output format; the default depends on the command.",
        ),
        option(
            "--context",
            variable="KVCTL_CONTEXT",
            metavar="NAME",
            help="Read endpoints, token, timeout, TLS files from [NAME] in ~/.config/kvctl/contexts.toml.",
        ),
        *(
            option(
                f"--{name}",
                f"{name}_file",
                variable=variable,
                metavar="FILE",
                help=f"{text}  [env {variable}]",
            )
            for name, variable, text in _TLS_FILES
        ),
        flag("--stale", "accepts_stale", help="Let a standby answer reads, with data that may be old."),
        flag("-q", "--quiet", "is_quiet", help="Print no hints on stderr."),
        flag("--no-color", "is_plain", help="Use no colours."),
    ]


def take_globals(context: click.Context) -> Settings:
    """Moves the global options from a command's parameters into the `Settings` of this run."""
    settings = context.ensure_object(Settings)
    given = {name: context.params.pop(name, None) for name in _GLOBAL_NAMES}
    for name in _VALUE_NAMES:
        if given[name] is not None:
            setattr(settings, name, given[name])
            settings.sources[_option_name(name)] = _source_of(context, name)
    settings.accepts_stale = settings.accepts_stale or bool(given["accepts_stale"])
    settings.is_quiet = settings.is_quiet or bool(given["is_quiet"])
    settings.has_color = settings.has_color and not given["is_plain"] and "NO_COLOR" not in os.environ
    if not settings.has_color:
        context.color = False
    return settings


def _option_name(parameter: str) -> str:
    """Returns the option name of a parameter: `timeout_s` is "timeout", `key_file` is "key"."""
    return parameter.removesuffix("_s").removesuffix("_file")


def _source_of(context: click.Context, parameter: str) -> str:
    """Returns the option or environment variable that supplied the parameter's value, for error messages."""
    name = _option_name(parameter)
    is_variable = context.get_parameter_source(parameter) is ParameterSource.ENVIRONMENT
    return f"KVCTL_{name.upper()}" if is_variable else f"--{name}"


def _check_repeats(context: click.Context, arguments: list[str]) -> None:
    """Rejects a single-valued option that was given different values. For a global option this only warns,
    because the user may be overriding a value from a shell alias."""
    for option in () if context.resilient_parsing else repeated(arguments, context.command.params):
        name = max(option.opts, key=len)
        if not isinstance(option, _GlobalOption):
            raise click.UsageError(f"{name} is given more than once, but takes only one value.", context)
        output.warn(f"{name} is given more than once: only the last value counts")


def warn_unused(where: str, *parameters: str) -> None:
    """Warns "OPTION has no effect `where`" for each of `parameters` that was given on the command line.
    `parameters` are the Python names of options, and `where` is a phrase like "with --abort"."""
    context = click.get_current_context()
    typed = {
        max(each.opts, key=len): None
        for level in (context, context.find_root())
        for each in level.command.params
        if each.name in parameters and level.get_parameter_source(each.name) is ParameterSource.COMMANDLINE
    }
    for name in typed:
        output.warn(f"{name} has no effect {where}")


class _GlobalOption(click.Option):
    def get_error_hint(self, ctx: click.Context | None) -> str:
        """Names the environment variable instead of the option if the invalid value came from there."""
        if ctx is not None and self.envvar:
            return _source_of(ctx, self.name)
        return super().get_error_hint(ctx)


class Command(click.Command):
    """A command that also accepts the global options, so that they can follow the command's name.

    Its function gets the run's `Settings` as its first argument. With `is_write`, errors state whether the
    write may have happened. If it may, they give `if_unknown` as the next step."""

    def __init__(
        self, *arguments: Any, is_write: bool = False, if_unknown: str | None = None, **keywords: Any
    ) -> None:
        super().__init__(*arguments, **keywords)
        self._is_write, self._if_unknown = is_write, if_unknown
        taken = {name for parameter in self.params for name in parameter.opts}
        self.params += [each for each in global_options(is_hidden=True) if not taken & set(each.opts)]

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        """Parses the arguments without ever quoting a value in an error: values may be secrets."""
        # Surplus arguments are reported below, by count only. click's own error would print them.
        context.allow_extra_args = True
        parameters = self.get_params(context)
        ordered = options_first(args, parameters)
        _check_repeats(context, ordered)
        if not context.resilient_parsing and (problem := misplaced_command(args, parameters)):
            raise click.UsageError(problem, context)
        top_name = self.name if self.name and context.parent is context.find_root() else ""
        try:
            rest = super().parse_args(context, ordered)
        except click.NoSuchOption as error:
            from kvstore.cli import habits

            name = error.option_name
            if meant := habits.OPTIONS.get((top_name, name)) or habits.FORM_OPTIONS.get(name):
                raise click.UsageError(f"{error.message} Did you mean {meant!r}?", context) from None
            dashes = "A key or value that begins with a dash must come after --"
            raise click.UsageError(f"{error.format_message()} {dashes}.", context) from None
        if rest and not context.resilient_parsing:
            from kvstore.cli import habits

            meant = habits.SET_WORDS.get(rest[0].upper()) if top_name == "put" else None
            hint = f"Did you mean {meant!r}?" if meant else "A value with spaces needs quotes."
            raise click.UsageError(f"{len(rest)} argument(s) too many. {hint}", context)
        return rest

    def invoke(self, context: click.Context) -> Any:
        settings = take_globals(context)
        assert self.callback is not None, "every command has a function"
        try:
            return context.invoke(self.callback, settings, **context.params)
        except KvError as error:
            raise failures.of_error(error, is_write=self._is_write, if_unknown=self._if_unknown) from error

    def format_epilog(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_epilog(context, formatter)
        formatter.write_paragraph()
        formatter.write_text("Global options (--endpoints, --timeout, -o, …): kvctl --help")


class LazyGroup(click.Group):
    """A group that imports a command only when the command is called."""

    command_class = Command

    def __init__(self, *arguments: Any, table: Table | None = None, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self.table = table or {}

    def list_commands(self, context: click.Context) -> list[str]:
        return [*self.table, *super().list_commands(context)]

    def own_name(self, word: str) -> str:
        """Translates a synonym into the name that the command has in this group."""
        synonyms = next((row for row in _SYNONYMS if word in row), ())
        return next((each for each in (word, *synonyms) if each in self.table or each in self.commands), word)

    def get_command(self, context: click.Context, name: str) -> click.Command | None:
        name = self.own_name(name)
        if name not in self.table:
            return super().get_command(context, name)
        location, short_help = self.table[name]
        module, _, attribute = location.partition(":")
        found: click.Command = getattr(importlib.import_module(module), attribute)
        found.short_help = short_help
        return found

    def resolve_command(
        self, context: click.Context, arguments: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(context, arguments)
        except click.UsageError as error:
            import difflib

            from kvstore.cli import habits

            word, names = self.own_name(arguments[0].lower()), self.list_commands(context)
            near = [
                each for each in (word, *habits.COMMANDS.get(word, ())) if each.partition(" ")[0] in names
            ]
            near += difflib.get_close_matches(word, names, 1)
            text = f"{error.message} Did you mean {near[0]!r}?" if near else error.message
            raise click.UsageError(text, context) from None

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands without importing them."""
        rows = [(name, line) for name, (_, line) in self.table.items()]
        for name, command in sorted(self.commands.items()):
            if not command.hidden:
                rows.append((name, command.get_short_help_str(80)))
        with formatter.section("Commands"):
            formatter.write_dl(rows)


class Root(LazyGroup):
    """The top-level group. Turns exceptions into messages and exit codes."""

    def __init__(self, name: str, *, sections: dict[str, Table], **keywords: Any) -> None:
        """`sections` has the commands under each heading of --help."""
        table = {command: row for section in sections.values() for command, row in section.items()}
        super().__init__(name, table=table, **keywords)
        self.sections = sections

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.table))
        for heading, section in self.sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), line) for name, (_, line) in section.items()])

    def resolve_command(
        self, context: click.Context, arguments: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if arguments[0] in _NEED_UNIX and not context.resilient_parsing:
            require_unix(f"kvctl {arguments[0]}")
        return super().resolve_command(context, arguments)

    def parse_args(self, context: click.Context, args: list[str]) -> list[str]:
        _check_repeats(context, args)
        with _escaping_errors():
            try:
                return super().parse_args(context, args)
            except click.NoSuchOption as error:
                from kvstore.cli import habits

                if meant := habits.FORM_OPTIONS.get(error.option_name):
                    raise click.UsageError(f"{error.message} Did you mean {meant!r}?", context) from None
                raise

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
            # The reader of stdout has closed the pipe, as `head` does.
            output.abandon()
            raise failures.Quiet(exit_codes.OK) from None
        except OSError as error:
            # The error is from a local file or from stdout: network errors are raised as KvError.
            if error.filename is None:
                output.abandon()
            raise failures.Failure(f"{error.filename or 'stdout'}: {error.strerror or error}") from error


@contextmanager
def _escaping_errors() -> Iterator[None]:
    """Escapes control characters in usage errors, which click prints itself and which may quote input."""
    try:
        yield
    except click.UsageError as error:
        text = error.format_message()
        if output.escaped(text) == text:
            raise
        raise click.UsageError(output.escaped(text), error.ctx) from None
