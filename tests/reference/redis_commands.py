"""The list of commands in the reference of the Redis port. The rest of that page is written by hand."""

import re
from itertools import groupby

import kvstore.ports.redis.engine.commands  # noqa: F401 - fills the table
from kvstore.ports.redis.engine.table import COMMANDS
from tests.reference.markdown import COMMAND, bullets, codes
from tests.support.pages import ROOT

PAGE = "docs/reference/redis.md"
LIST = re.compile(rf"(?<=<!-- {COMMAND} -->\n).*?\n\n", re.DOTALL)
TITLES = {"connection": "Connections, transactions and messages", "hyperloglog": "HyperLogLog"}


def write():
    items = []
    commands = sorted(COMMANDS.values(), key=lambda command: (command.family, command.name))
    for family, members in groupby(commands, lambda command: command.family):
        title = TITLES.get(family) or family.replace("_", " ").capitalize()
        names = codes(command.name.upper() for command in members)
        items.append(f"**{title}**: {names}")
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    changed, count = LIST.subn(bullets(items).replace("|", " ") + "\n\n", text)
    assert count == 1
    return changed
