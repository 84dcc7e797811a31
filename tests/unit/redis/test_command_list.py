"""The page "Coming from Redis" lists the commands that are built. Run this module to rewrite the list."""

import re
from itertools import groupby
from textwrap import fill

import kvstore.redis.commands  # noqa: F401 - fills the table
from kvstore.redis.table import COMMANDS
from tests.support.pages import ROOT

PAGE = ROOT / "docs/guides/redis.md"
LIST = re.compile(r"(?<=test_command_list -->\n).*?\n\n", re.DOTALL)


def with_present_list(page):
    items = []
    commands = sorted(COMMANDS.values(), key=lambda command: (command.family, command.name))
    for family, members in groupby(commands, lambda command: command.family):
        title = "connections, transactions and messages" if family == "connection" else family
        names = ", ".join(f"`{command.name.upper()}`" for command in members)
        item = fill(f"- **{title.replace('_', ' ').capitalize()}**: {names}", 120, subsequent_indent="  ")
        items.append(item.replace("|", " "))
    changed, count = LIST.subn("\n".join(items) + "\n\n", page)
    assert count == 1
    return changed


def test_the_page_lists_the_commands_of_the_table():
    page = PAGE.read_text()
    assert page == with_present_list(page), "run `python -m tests.unit.redis.test_command_list`"


if __name__ == "__main__":
    PAGE.write_text(with_present_list(PAGE.read_text()))
