"""commands.md: from the commands of kvctl. click's own formatting differs between its versions."""

import inspect
import re
import textwrap

import click

from kvstore.cli.main import cli
from tests.reference.markdown import explained_in, link, number, page, paragraph, prose, sentence, table

INTRODUCTION = """Every command of `kvctl`, with its options. `kvctl COMMAND --help` adds examples, and
[kvctl](kvctl.md) describes what all commands share: output, contexts and exit codes. A DURATION is seconds,
or text like `750ms` or `5m`."""
COLUMNS = ("option", "meaning")

EXPLAINED_IN = {
    "txn": "kvctl.md#transactions-in-scripts",
    "watch": "kvctl.md#changes-in-scripts",
    "export": "kvctl.md#keys-as-lines-of-json",
    "lock": "kvctl.md#commands-that-run-under-a-lock",
    "limit": "../limiter/reference.md#in-the-cluster",
    "cache": "../caches/reference.md#shared-by-programs",
    "experiment": "../flags/reference.md",
    "gateway": "../gateway/reference.md#tokens",
    "shell": "kvctl.md#the-shell",
    "init": "../operations/deploy.md#change-a-setting",
    "cluster set": "../operations/resize.md#from-one-node-to-three",
    "cluster upgrade": "../operations/upgrade.md",
    "cluster recover": "../operations/repair.md#recover-from-a-lost-majority",
    "node": "../operations/resize.md",
    "shard": "../operations/resize.md#move-replicas-and-leaders",
    "backup": "../operations/backup.md",
    "mirror": "../operations/standby.md",
    "doctor": "../operations/monitor.md",
    "audit": "../operations/security.md#the-audit-log",
    "debug": "../operations/troubleshoot.md#collect-the-facts",
    "quarantine": "../operations/repair.md",
    "aside": "../operations/repair.md#copies-that-are-put-aside",
    "auth": "../operations/security.md#users-and-roles",
    "role": "grants.md",
    "cert": "../operations/security.md#tls",
}


def write():
    index, blocks, earlier = [], [], {}
    for title, names in cli.sections.items():
        index.append((link(title), ", ".join(f"[`{name}`](#kvctl-{name})" for name in names)))
        blocks.append(f"## {title}")
        for name in names:
            blocks += describe(cli.get_command(click.Context(cli), name), f"kvctl {name}", "###", earlier)
    return page(
        "Commands of kvctl",
        paragraph(INTRODUCTION),
        table(("for", "commands"), index),
        "## Global options",
        "All but `--version` may stand before or after the command.",
        table(COLUMNS, options_of(cli)),
        *blocks,
    )


def describe(command, path, level, earlier):
    yield f"{level} {path}"
    if arguments := [usage_of(each) for each in command.params if isinstance(each, click.Argument)]:
        yield "    " + " ".join((path, *arguments))
    assert command.help, f"{path} has no help"
    for text in inspect.cleandoc(command.help).split("\n\n"):
        text = text.removeprefix("\b\n")
        if not text.startswith("Example"):
            yield textwrap.indent(text, "    ") if "\n " in text else paragraph(prose(text))
    yield from options_beside(command, path, earlier)
    if target := EXPLAINED_IN.get(path.removeprefix("kvctl ")):
        yield explained_in(target)
    for name in (*command.commands, *command.table) if isinstance(command, click.Group) else ():
        yield from describe(
            command.get_command(click.Context(command), name), f"{path} {name}", "####", earlier
        )


def usage_of(argument):
    if argument.metavar:
        return argument.metavar
    name = choices_of(argument) or argument.name.upper()
    return (name if argument.required else f"[{name}]") + ("..." if argument.nargs != 1 else "")


def options_beside(command, path, earlier):
    """The command's options. Several that it shares with one of the `earlier` commands are only named."""
    rows = options_of(command)
    for other, described in earlier.items():
        if len(shared := [row for row in rows if row in described]) > 1:
            rows = [row for row in rows if row not in shared]
            yield paragraph(f"It takes {', '.join(name for name, _ in shared)} like {link(f'`{other}`')}.")
    earlier[path] = rows
    yield table(COLUMNS, rows)


def options_of(command):
    shown = (each for each in command.params if isinstance(each, click.Option) and not each.hidden)
    return list(map(row_of, shown))


def row_of(option):
    assert option.help, f"{option.opts} has no help"
    names = ", ".join((*option.opts, *option.secondary_opts))
    value = "" if option.is_flag else f" {option.metavar or choices_of(option) or kind_of(option.type)}"
    # Some texts end with a note in click's style, like "[env NAME; default 5s]".
    text, *notes = re.split(r"\s+\[((?:default|env)\b.*)\]$", inspect.cleandoc(option.help))
    notes = [re.sub(r"^(default|env):? ", r"\1: ", each) for note in notes[:1] for each in note.split("; ")]
    notes = [each.replace("env: ", "variable: ") for each in notes]
    if option.show_default:
        notes.append(f"default: {option.default if option.show_default is True else option.show_default}")
    if option.envvar and option.envvar not in option.help:
        notes.append(f"variable: {option.envvar}")
    if isinstance(option.type, click.IntRange) and option.type.max is not None:
        notes.insert(0, f"from {number(option.type.min)} to {number(option.type.max)}")
    notes += ["required"] * option.required
    notes += ["may be repeated"] * (option.multiple and "repeat" not in text.lower())
    return f"`{names}{value}`", prose(" ".join((text, *map(sentence, notes))))


def choices_of(parameter):
    return "|".join(getattr(parameter.type, "choices", ()))


def kind_of(kind):
    if isinstance(kind, click.IntRange) or kind in (click.INT, click.FLOAT):
        return "N"
    return kind.name.upper() if kind.name.islower() else kind.name
