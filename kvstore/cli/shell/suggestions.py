"""What the word at the cursor could become: a command, an option, or a key of the store."""

from collections.abc import Iterator
from contextlib import suppress

import click
from click.shell_completion import ShellComplete

from kvstore.cli.command import LazyGroup
from kvstore.cli.global_settings import Settings
from kvstore.cli.shell.words import split
from kvstore.errors import KvError
from kvstore.reserved import prefix_end

_TAKE_KEYS = ("put", "get", "del", "ls", "incr", "touch", "watch", "export", "explain")
"""The commands whose first argument, and whose --prefix, is a key or its beginning."""
_CURSOR = "\0"
PAGE_ITEMS = 100
PAGES_MAX = 20
PAGE_S = 1.0


def last_word(text: str) -> tuple[list[str], str, str]:
    """Returns the finished words, and the unfinished one both without and with its quotes."""
    *words, last = split(text + _CURSOR)
    return [word.text for word in words], last.text.removesuffix(_CURSOR), last.typed.removesuffix(_CURSOR)


def suggestions(root: LazyGroup, settings: Settings, words: list[str], begun: str) -> list[tuple[str, str]]:
    """Returns each word that fits after `words` and starts with `begun`, with a short explanation."""
    if words[:1] in (["kvctl"], ["help"]):
        words = words[1:]
    if not words:
        return [(name, line) for name, (_, line) in root.table.items() if name.startswith(begun)]
    if root.own_name(words[0]) in _TAKE_KEYS and not begun.startswith("-") and _is_at_key(root, words):
        return [(key, "") for key in _keys(settings, begun)]
    found = ShellComplete(root, {}, "kvctl", "").get_completions(words, begun)
    return [(each.value, each.help or "") for each in found if each.type == "plain"]


def _is_at_key(root: click.Group, words: list[str]) -> bool:
    """Lets the command's own parser say where the next word would go."""
    command = root.get_command(click.Context(root), words[0])
    assert command is not None, "the commands that take keys exist"
    context = command.make_context(words[0], [*words[1:], _CURSOR], resilient_parsing=True)
    return _CURSOR in (context.params.get("key"), context.params.get("prefix"))


def _keys(settings: Settings, begun: str) -> Iterator[str]:
    """Yields the keys that start with `begun`, each only up to its next slash, like the files of a folder.
    Keys that cannot be typed are left out, and a failure only ends the list."""
    prefix = begun.encode(errors="surrogateescape")
    start: bytes | None = prefix
    end, last = prefix_end(prefix), None
    with suppress(KvError), settings.client() as client:
        for _ in range(PAGES_MAX):
            page = list(client.scan(start=start, end=end, limit=PAGE_ITEMS, keys_only=True, timeout=PAGE_S))
            for item in page:
                name, slash, _rest = item.key[len(prefix) :].partition(b"/")
                if prefix + name + slash != last:
                    last = prefix + name + slash
                    if (text := last.decode(errors="surrogateescape")).isprintable():
                        yield text
            # Go on only to skip a large folder. A page of plain keys is as much as anyone reads.
            if len(page) < PAGE_ITEMS or last is None or not slash:
                return
            start = prefix_end(last)
