import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = sorted([*(ROOT / "docs").rglob("*.md"), ROOT / "README.md"])
LINK = re.compile(r"(?<!\!)\[[^\]]+\]\(([^)\s]+)\)")


def anchors_of(page: Path) -> set[str]:
    headings = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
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


def test_every_page_is_in_the_reading_order() -> None:
    index = (ROOT / "docs" / "README.md").read_text(encoding="utf-8")
    folders = ("guides", "operations", "reference", "internals")
    pages = {f"{name}/{page.name}" for name in folders for page in (ROOT / "docs" / name).glob("*.md")}
    assert {page for page in pages if f"({page})" not in index} == set()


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


def test_nothing_says_to_install_this_project_by_its_name() -> None:
    """On PyPI the name belongs to another project."""
    root = Path(__file__).parents[2]
    files = [root / "README.md", *root.glob("docs/**/*.md"), *root.glob("kvstore/**/*.py")]
    by_name = re.compile(r"kvstore\[\w|pip install ['\"]?kvstore")
    assert [str(file) for file in files if by_name.search(file.read_text())] == []
