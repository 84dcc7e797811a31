"""`kvctl completion`: prints the shell completion script."""

import click
from click.shell_completion import get_completion_class

from kvstore.cli.command import Command
from kvstore.cli.global_settings import Settings


@click.command(cls=Command)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(_settings: Settings, shell: str) -> None:
    """Print the completion script for SHELL.

    \b
    Examples:
      eval "$(kvctl completion bash)"                       in ~/.bashrc
      eval "$(kvctl completion zsh)"                        in ~/.zshrc
      kvctl completion fish > ~/.config/fish/completions/kvctl.fish
    """
    kind = get_completion_class(shell)
    assert kind is not None, "the choices are the shells that click knows"
    click.echo(kind(click.get_current_context().find_root().command, {}, "kvctl", "_KVCTL_COMPLETE").source())
