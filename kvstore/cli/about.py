"""`kvctl help` and `kvctl version`, which print the same as the options of those names."""

import click

from kvstore import __version__
from kvstore.cli.command import Command
from kvstore.cli.global_settings import Settings


@click.command("help", cls=Command)
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
def help_(_settings: Settings, words: tuple[str, ...]) -> None:
    """Print the help of kvctl, or of COMMAND.

    \b
    Examples:
      kvctl help
      kvctl help lease grant
    """
    context = click.get_current_context().find_root()
    for word in words:
        if not isinstance(context.command, click.Group):
            raise click.UsageError(f"{context.command_path} has no further commands.", context)
        name, command, _ = context.command.resolve_command(context, [word])
        assert command is not None, "an unknown command raises"
        context = click.Context(command, context, name, **command.context_settings)
    click.echo(context.get_help())


@click.command(cls=Command)
def version(settings: Settings) -> None:
    """Print the version of kvctl.

    \b
    Examples:
      kvctl version
    """
    settings.show_value(f"kvctl {__version__}", {"version": __version__})
