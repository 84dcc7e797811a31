"""kvctl, called in the process of the test."""

import inspect

from click.testing import CliRunner, Result

from kvstore.cli.main import cli

# Before click 8.2, stderr is captured separately only on request.
_APART = {"mix_stderr": False} if "mix_stderr" in inspect.signature(CliRunner).parameters else {}


def run_kvctl(*arguments: str, stdin: bytes | None = None) -> Result:
    return CliRunner(**_APART).invoke(cli, list(arguments), input=stdin, prog_name="kvctl")
