"""The pages that are made from the code are up to date, and leave nothing out."""

import re

import pytest

from kvstore.base.config.reading import SETTABLE
from kvstore.base.config.settings import describe_settings
from tests.reference import internal_bounds, limits, markdown, metrics
from tests.reference.pages import WRITERS
from tests.support.pages import ROOT


@pytest.mark.parametrize("name", WRITERS)
def test_a_page_says_what_the_code_says(name: str) -> None:
    written = (ROOT / name).read_text(encoding="utf-8")
    assert written.splitlines() == WRITERS[name]().splitlines(), f"out of date: run `{markdown.COMMAND}`"


@pytest.mark.slow
def test_every_metric_that_the_code_declares_is_on_the_page() -> None:
    code = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("kvstore/**/*.py"))
    declared = set(re.findall(r'(?:counter|gauge|histogram|[Mm]etric)\(\s*"(kv\w+)"', code))
    assert len(declared) > 70
    assert declared - {family.name for family in metrics.families()} == set()


def test_every_bound_in_the_code_has_a_row_among_the_limits_or_is_listed_as_internal() -> None:
    bounds = {path for path, _, _ in describe_settings() if re.search("_(max|min)$", path)}
    for path in ROOT.glob("kvstore/**/*.py"):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts[1:])
        names = re.findall(r"(?m)^([A-Z_\d]+)(?::[^=\n]+)? = ", path.read_text(encoding="utf-8"))
        bounds |= {f"{module}:{name}" for name in names if {"MAX", "MIN"} & set(name.split("_"))}
    with_rows = {name for rows in limits.GROUPS.values() for _, names, _ in rows for name in names.split()}
    assert sorted(bounds - with_rows) == sorted(internal_bounds.names())


def test_text_from_the_code_is_not_taken_for_markup() -> None:
    assert markdown.prose("/a/* or <id>, _etcd/ and `/b/*`") == r"/a/\* or \<id>, \_etcd/ and `/b/*`"
    assert markdown.table(("a",), [("x|y\n z",)]).endswith(r"| x\|y z |")
    assert "\n- " not in markdown.paragraph("x" * markdown.WIDTH + " - is stdin")


def test_every_environment_variable_of_a_setting_can_be_searched_for() -> None:
    page = (ROOT / "docs/reference/settings.md").read_text(encoding="utf-8")
    assert [name for name in SETTABLE if f"`KVSTORE_{name.upper()}`" not in page] == []
