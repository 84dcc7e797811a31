"""The blocks of a page, and the way it shows numbers."""

import re
import textwrap

COMMAND = "python -m tests.reference"
WIDTH = 120
_CODE = re.compile(r"(`[^`]*`)")


def page(title, *blocks):
    head = f"<!-- Made from the code by `{COMMAND}`. Do not edit. -->\n# {title}"
    return "\n\n".join((head, *filter(None, blocks))) + "\n"


def paragraph(text, first="", later=""):
    # No line ends within a link, or before what would start a list, a quotation or a heading.
    joined = re.sub(r" (?=([-+*>#]|\d+[.)]) |[^\]\[]*\]\()", "\0", " ".join(text.split()))
    lines = textwrap.wrap(
        joined,
        WIDTH,
        initial_indent=first,
        subsequent_indent=later,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "\n".join(lines).replace("\0", " ")


def bullets(items):
    return "\n".join(paragraph(item, "- ", "  ") for item in items)


def table(heads, rows):
    def line(cells):
        return "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in cells) + " |"

    lines = [line(row) for row in rows]
    return "\n".join((line(heads), "|---" * len(heads) + "|", *lines)) if lines else ""


def prose(text):
    """Plain text as Markdown that shows the same. Code in backticks stays code."""
    parts = _CODE.split(text)
    parts[::2] = [re.sub(r"([*\\]|<(?=\w)|(?<!\w)_)", r"\\\1", part) for part in parts[::2]]
    return "".join(parts)


def sentence(text):
    return f"{text[0].upper()}{text[1:].removesuffix('.')}."


def codes(names):
    return ", ".join(f"`{name}`" for name in names)


def link(heading, text=""):
    anchor = re.sub(r"[^a-z0-9 _-]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}](#{anchor})"


def explained_in(target):
    return f"Explained in [{target.rpartition('/')[2].partition('#')[0]}]({target})."


def number(value):
    return f"{int(value) if value == int(value) else value:,}"


def size(count):
    for power, unit in reversed(list(enumerate(("KiB", "MiB", "GiB", "TiB", "PiB"), 1))):
        if count >= 1024**power and 2 * count % 1024**power == 0:
            return f"{number(count / 1024**power)} {unit}"
    return f"{number(count)} B"


def duration(ms):
    for unit_ms, unit in ((86_400_000, "days"), (3_600_000, "h"), (60_000, "min"), (1000, "s")):
        if ms > unit_ms and ms % unit_ms == 0:
            return f"{number(ms // unit_ms)} {unit}"
    return "1 s" if ms == 1000 else f"{number(ms)} ms"
