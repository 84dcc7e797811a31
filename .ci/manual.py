"""Builds the manual as a site with search, in `build/site`. Fails if a link or an anchor leads nowhere.

The site has the layout of the repository, so the same links work in both. Its menu follows `docs/README.md`.
The developers' book has one entry in that menu, and is left out of the search.
"""

import logging
import re
import shutil
import sys
import tempfile
from pathlib import Path

from mkdocs.commands.build import build
from mkdocs.config import load_config
from pymdownx.slugs import slugify

ROOT = Path(__file__).resolve().parent.parent
SITE = ROOT / "build" / "site"
LINK = re.compile(r"\]\(([\w./-]+)")
"""Captures the file of a link, without its anchor."""
HIDDEN, SHOWN = ".github/", "project/"
"""MkDocs leaves out folders that begin with a dot, so the site has this one under another name."""
DEVELOPERS_BOOK = ("docs/internals/", "docs/decisions/", "docs/style.md", "docs/pitfalls.md", SHOWN)
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
FIELDS = {"title": {"boost": 40}}
"""With the default of 1000, one word of a query in a heading outranks all its words in a text."""
EQUIVALENTS, BOOSTED = "docs/guides/equivalents.md", "---\nsearch:\n  boost: 10\n---\n"
"""This page names each term once, in long lists, which would rank low."""


def main() -> int:
    logging.basicConfig(level=logging.WARNING, format="manual: %(message)s")
    with tempfile.TemporaryDirectory() as folder:
        pages = Path(folder, "pages")
        copy_pages(pages)
        (pages / "manual.css").write_text(".md-typeset td code { word-break: normal; }\n")
        Path(folder, "mkdocs.yml").write_text("site_name: kvstore\n")
        config = load_config(
            str(Path(folder, "mkdocs.yml")),
            docs_dir=str(pages),
            site_dir=str(SITE),
            strict=True,
            use_directory_urls=False,
            nav=menu(),
            theme={"name": "material", "font": False, "features": ["content.code.copy"]},
            plugins=[{"material/search": {"separator": r"[\s\-/.,:=()`]+", "fields": FIELDS}}],
            extra_css=["manual.css"],
            validation={"anchors": "warn", "unrecognized_links": "warn", "absolute_links": "warn"},
            markdown_extensions=[
                "pymdownx.superfences",
                {"toc": {"permalink": True, "slugify": slugify(case="lower")}},
            ],
        )
        config.plugins.on_startup(command="build", dirty=False)
        build(config)
    print(f"manual: built {SITE.relative_to(ROOT)}")
    return 0


def copy_pages(place: Path) -> None:
    """Copies the pages, and every other file that they link to."""
    pages = [
        ROOT / "README.md",
        ROOT / "CHANGELOG.md",
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob(HIDDEN + "*.md"),
    ]
    linked = {(page.parent / link).resolve() for page in pages for link in LINK.findall(page.read_text())}
    for file in linked.union(pages):
        if file.is_file():
            copy = place / str(file.relative_to(ROOT)).replace(HIDDEN, SHOWN)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
    for page in place.rglob("*.md"):
        text = re.sub(rf"(\]\([./]*?){re.escape(HIDDEN)}", rf"\1{SHOWN}", page.read_text())
        # A page's title is its first line, so the notes for the tests must go.
        text = re.sub(r"(?m)^<!--.*-->\n", "", text).lstrip()
        is_for_developers = str(page.relative_to(place)).startswith(DEVELOPERS_BOOK)
        page.write_text(NOT_SEARCHED + text if is_for_developers else text)
    (place / EQUIVALENTS).write_text(BOOSTED + (place / EQUIVALENTS).read_text())


def menu() -> list[object]:
    """A section for each heading of the manual's index, with the pages that it is the first to link to."""
    entries: list[object] = [{"Overview": "README.md"}, {"Find your task": "docs/README.md"}]
    listed = set()
    for section in (ROOT / "docs/README.md").read_text().split("\n## ")[1:]:
        links = [f"docs/{link}" for link in LINK.findall(section) if re.fullmatch(r"\w.*\.md", link)]
        entries.append(
            {section.partition(":")[0]: [each for each in dict.fromkeys(links) if each not in listed]}
        )
        listed.update(links)
    return [*entries, {"Changelog": "CHANGELOG.md"}, {"The developers' book": "docs/internals/README.md"}]


if __name__ == "__main__":
    sys.exit(main())
