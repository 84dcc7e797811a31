"""`kvctl shell`: reads command lines and runs each as kvctl would."""

import io
import re
import sys
from collections.abc import Iterable
from dataclasses import replace
from itertools import takewhile

import click

from kvstore.base.user_files import read_all, text_of
from kvstore.cli import exit_codes, output
from kvstore.cli.command import Command, Root, global_options
from kvstore.cli.failures import Failure, Quiet
from kvstore.cli.global_settings import Settings
from kvstore.cli.shell.words import split

ENDS = ("exit", "quit")
_OPERATOR = re.compile(r"\A(2?>|[|<&;])|(?<!\\);\Z")
_BARE_JSON = re.compile(r'[{\[][^\\\'"]*+"')
_NOT_IN_SHELL = ("shell", "demo", "completion")
_HELP = "Type kvctl's commands without `kvctl`. `help COMMAND` explains one; `exit` ends the shell."


@click.command(cls=Command)
def shell(settings: Settings) -> None:
    """Type kvctl's commands at a prompt, over one connection. Tab completes commands, options and keys.
    Ctrl-C ends the running command, and Ctrl-D the shell. Quotes keep words together; there are no pipes,
    redirections or variables. An option on a line holds for that line only.

    Lines are kept in ~/.local/state/kvctl/history, except those that begin with a space. If stdin is not a
    terminal, its lines are run until one fails, and that gives the exit code.

    \b
    Examples:
      kvctl shell --context production
      kvctl shell < commands.txt
    """
    outer = click.get_current_context().find_root()
    assert isinstance(outer.command, Root), "the root has the table of commands"
    root = Root(
        "kvctl",
        sections={
            heading: {name: row for name, row in section.items() if name not in _NOT_IN_SHELL}
            for heading, section in outer.command.sections.items()
        },
        # The variables were read when the shell began. Reading them again would override its options.
        params=global_options(is_hidden=True),
        help=_HELP,
        context_settings=outer.command.context_settings,
    )
    settings.endpoint_list()  # a malformed option fails now, and not at every line
    settings.kept = {}
    try:
        if sys.stdin.isatty():
            from kvstore.cli.shell.prompt import typed_lines

            settings.hint(_HELP)
            _run_typed(root, settings, typed_lines(root, settings))
        else:
            _run_script(root, settings)
    finally:
        for client in settings.kept.values():
            client.close()


def _run_typed(root: Root, settings: Settings, lines: Iterable[str]) -> None:
    for line in lines:
        if _run(root, settings, line) is None:
            return


def _run_script(root: Root, settings: Settings) -> None:
    stdin = sys.stdin
    try:
        script = text_of(read_all(sys.stdin.buffer, "stdin"))
    except ValueError as error:
        raise Failure(f"stdin: {error}", exit_codes.USAGE) from None
    sys.stdin = io.TextIOWrapper(_TakenInput())
    try:
        for number, line in enumerate(script.split("\n"), 1):
            code = _run(root, settings, line.removesuffix("\r"))
            if code is None:
                return
            if code != exit_codes.OK:
                output.say(f"kvctl: line {number} failed; the lines after it were not run")
                raise Quiet(code)
    finally:
        sys.stdin = stdin


class _TakenInput(io.BytesIO):
    """Stands in for stdin, so that `put KEY -` in a script does not store an empty value."""

    def read(self, size: int | None = -1) -> bytes:
        if size == 0:
            return b""
        raise click.UsageError("stdin holds the shell's commands, so a command cannot read it: name a file")

    read1 = readline = read

    def __next__(self) -> bytes:
        return self.read()


def _run(root: Root, settings: Settings, line: str) -> int | None:
    """Returns the line's exit code, or None if it ends the shell."""
    try:
        words = words_of(line)
        if words[:1] == ["kvctl"]:
            del words[0]
        if not words:
            return exit_codes.OK
        if len(words) == 1 and words[0] in ENDS:
            return None
        if words[0] == "help":
            # After "--", --help would be a value, and the command would run.
            words = [*takewhile(lambda word: word != "--", words[1:]), "--help"]
        # The line may name another context, and its options must not last.
        own = replace(settings, sources=dict(settings.sources), _context=None)
        code = root.main(words, "kvctl", standalone_mode=False, obj=own)
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except click.Abort:
        return exit_codes.INTERRUPTED
    return code if isinstance(code, int) else exit_codes.OK


def words_of(line: str) -> list[str]:
    """Splits a line at spaces outside of quotes. Raises UsageError for an open quote, and for text that the
    user hardly meant as it would be stored."""
    words = []
    for text, typed, lacks in split(line):
        if typed.startswith("#"):
            break
        if lacks:
            raise click.UsageError(f"the line is incomplete: {lacks}")
        words.append(text)
        if _OPERATOR.search(typed):
            raise click.UsageError("this shell has no pipes, redirections or lists: quote | < > & and ;")
        if _BARE_JSON.match(typed):
            raise click.UsageError("put JSON between single quotes, or it would lose its double quotes")
    return words
