import re
from functools import cache
from pathlib import Path

import click
import pytest

from kvstore.cli.main import cli
from tests.support.pages import PAGES, ROOT, blocks_of

LINK = re.compile(r"(?<!\!)\[[^\]]+\]\(([^)\s]+)\)")


@cache
def anchors_of(page: Path) -> set[str]:
    """A heading that was reworded keeps its earlier anchor in an `<a id>`."""
    text = page.read_text(encoding="utf-8")
    headings = re.findall(r"(?m)^#+ (.+)$", text) + re.findall(r'(?m)^<a id="(.+)"></a>$', text)
    return {re.sub(r"[^a-z0-9 _-]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_inside_the_documentation_leads_somewhere() -> None:
    broken = []
    for page in PAGES:
        for link in LINK.findall(page.read_text(encoding="utf-8")):
            target, _, anchor = link.partition("#")
            if re.match(r"[a-z]+:", target):
                continue
            goal = (page.parent / target).resolve() if target else page
            if not goal.exists() or (anchor and anchor not in anchors_of(goal)):
                broken.append(f"{page.relative_to(ROOT)}: {link}")
    assert broken == []


def test_every_page_is_in_the_index_of_one_book() -> None:
    indexes = {ROOT / "docs/README.md", ROOT / "docs/internals/README.md"}
    users, developers = (
        {(index.parent / link).resolve() for link in LINK.findall(index.read_text(encoding="utf-8"))}
        for index in sorted(indexes)
    )
    assert {*ROOT.glob("docs/**/*.md")} - users - developers == set()
    assert users & developers == set()


def unknown_words(line: str) -> list[str]:
    """The subcommands and long options after `kvctl` that it does not have."""
    words, command, context = re.split(r" (?:--|\||&&) ", line)[0].split(), cli, click.Context(cli)
    while isinstance(command, click.Group) and words and re.fullmatch(r"[a-z][a-z-]*", words[0]):
        word = words.pop(0)
        if (command := command.get_command(context, word)) is None:
            return [word]
    if isinstance(command, click.Group):
        return []
    known = {name for each in command.get_params(context) for name in each.opts + each.secondary_opts}
    return [each for each in re.findall(r"(?<!\S)--[\w-]+", " ".join(words)) if each not in known]


def test_every_command_inside_a_sentence_exists() -> None:
    assert unknown_words("node erase n1") + unknown_words("del --some --prefix a") == ["erase", "--some"]
    texts = [page.read_text(encoding="utf-8") for page in PAGES]
    lines = {line for text in texts for line in re.findall(r"`kvctl\s([^`]+)`", text)}
    assert len(lines) > 50
    assert [line for line in lines if unknown_words(line)] == []


def faults_of_blocks(name: str, text: str) -> list[str]:
    """Why the blocks of a page would not all be run, or be exempt with a reason."""
    faults = []
    blocks = blocks_of(text)
    for number, block in enumerate(blocks):
        place, later = f"{name}:{block.line}", [each.text for each in blocks[number + 1 :]]
        later += [each.notes.get("given", "") for each in blocks[number + 1 :]]
        if not (block.is_runnable or block.is_exempt):
            faults.append(f"{place} needs the language sh or python, or `<!-- not run: REASON -->` before it")
        if "file" in block.notes and not any(block.notes["file"] in each for each in later):
            faults.append(f"{place} is a file that no later block uses")
        if "run by" in block.notes:
            runner = ROOT / block.notes["run by"]
            if not runner.is_file() or Path(name).name not in runner.read_text(encoding="utf-8"):
                faults.append(f"{place} names a test that does not read the page")
    if text.count("```") != sum(4 if block.follows else 2 for block in blocks):
        faults.append(f"{name} has a fence that is not understood")
    return faults


def test_every_block_is_run_or_says_why_not() -> None:
    texts = {str(page.relative_to(ROOT)): page.read_text(encoding="utf-8") for page in PAGES}
    assert [fault for name, text in texts.items() for fault in faults_of_blocks(name, text)] == []


@pytest.mark.parametrize(
    "text",
    [
        "```\nkvctl get a\n```\n",
        "```yaml\na: 1\n```\n",
        "<!-- not run: -->\n```yaml\na: 1\n```\n",
        "<!-- file: a.py -->\n```python\nprint(1)\n```\n",
        "<!-- run by tests/unit/test_units.py -->\n```yaml\na: 1\n```\n",
        "```sh\nkvctl get a\n",
    ],
)
def test_a_block_that_no_test_would_run_is_found(text: str) -> None:
    assert len(faults_of_blocks("docs/new.md", text)) == 1


@pytest.mark.slow
def test_examples_run_with_the_opt_out_only_where_their_page_says_so() -> None:
    assert not re.search(r"(?i)insecure[=:] ?true", (ROOT / "tests/support/pages.sh").read_text())
    for page in PAGES:
        text = page.read_text(encoding="utf-8").lower()
        assert "insecure" not in text or "insecure" in re.sub(r"<!--.*?-->", "", text), page


def test_every_page_that_the_code_names_exists() -> None:
    folders = ("kvstore", "chaos", "deploy")
    files = [path for name in folders for path in (ROOT / name).rglob("*") if path.is_file()]
    text = "".join(path.read_text(errors="replace") for path in files if path.suffix != ".pyc")
    named = set(re.findall(r"\bdocs/[\w/-]+\.md", text))
    assert len(named) > 10
    assert {path for path in named if not (ROOT / path).exists()} == set()


@pytest.mark.slow
def test_every_pitfall_that_is_cited_can_be_looked_up() -> None:
    page = (ROOT / "docs" / "pitfalls.md").read_text(encoding="utf-8")
    rows = {int(number) for number in re.findall(r"^\| (\d+) \|", page, re.MULTILINE)}
    cited: dict[int, str] = {}
    for folder in ("kvstore", "tests", "chaos", "docs"):
        for path in sorted((ROOT / folder).rglob("*")):
            if path.suffix in (".py", ".md", ".txt"):
                text = path.read_text(encoding="utf-8")
                for numbers in re.findall(r"pitfalls?[ _]((?:\d+(?:, | and | to )?)+)", text, re.IGNORECASE):
                    cited |= {int(number): str(path) for number in re.findall(r"\d+", numbers)}
    assert len(cited) > 30
    assert {number: path for number, path in cited.items() if number not in rows} == {}


def test_every_source_file_that_a_page_names_exists() -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in PAGES)
    named = set(re.findall(r"`((?:kvstore|tests|chaos)/[\w/]+\.py)`", text))
    assert len(named) > 50
    assert {path for path in named if not (ROOT / path).exists()} == set()


@pytest.mark.slow
def test_nothing_says_to_install_this_project_by_its_name() -> None:
    """On PyPI the name belongs to another project."""
    files = [*PAGES, *ROOT.glob("kvstore/**/*.py")]
    by_name = re.compile(r"kvstore\[\w|pip install ['\"]?kvstore")
    assert [str(file) for file in files if by_name.search(file.read_text())] == []
