"""Every example of the manual works unchanged, in the order of its page, and prints what the page shows."""

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.page_runs import Demo, environment, follow, private_network  # noqa: F401 - a fixture
from tests.support.pages import PAGES, ROOT, blocks_of

WITH_EXAMPLES = [
    str(page.relative_to(ROOT))
    for page in PAGES
    if any(block.is_runnable and not block.is_exempt for block in blocks_of(page.read_text()))
]
STARTS_NODES = re.compile(r"^kvstored |^kvctl demo |given: .*\bstart n", re.MULTILINE)
WITH_OWN_NODES = [
    page
    for page in WITH_EXAMPLES
    if page.startswith("docs/operations/") and STARTS_NODES.search((ROOT / page).read_text())
]
PARTS_WITH_OWN_NODES = [
    (page, part)
    for page in WITH_OWN_NODES
    for part in dict.fromkeys(block.part for block in blocks_of((ROOT / page).read_text()))
]
IN_THE_DEFAULT_SUITE = {
    "README.md",
    "docs/reference/client.md",
    "docs/reference/http.md",
}
WITH_THE_DEMO = [
    pytest.param(page, marks=() if page in IN_THE_DEFAULT_SUITE else pytest.mark.slow)
    for page in WITH_EXAMPLES
    if page not in WITH_OWN_NODES
]


@pytest.fixture(scope="module")
def own_network() -> Iterator[tuple[str, ...]]:
    with private_network() as within:
        yield within


@pytest.fixture(scope="module")
def demo(own_network: tuple[str, ...], environment: dict[str, str]) -> Iterator[Demo]:  # noqa: F811
    command = [*own_network, "kvctl", "demo", "--wait", "120s"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        export_line = next(
            (line for line in process.stdout if line.startswith("export KVCTL_ENDPOINTS=")), ""
        )
        assert export_line, "kvctl demo ended"
        endpoints = export_line.strip().partition("=")[2]
        yield Demo(tuple(endpoints.split(",")), own_network, environment | {"KVCTL_ENDPOINTS": endpoints})
        process.terminate()


@pytest.mark.parametrize("page", WITH_THE_DEMO)
def test_every_block_of_the_page_does_what_the_page_says(demo: Demo, page: str, tmp_path: Path) -> None:
    follow(page, demo, tmp_path)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a network in which the page's ports are free")
@pytest.mark.parametrize(("page", "part"), PARTS_WITH_OWN_NODES)
def test_the_task_goes_as_its_page_says(
    environment: dict[str, str],  # noqa: F811
    page: str,
    part: str,
    tmp_path: Path,
) -> None:
    variables = environment | {"KVSTORE_TIMEOUTS_FOUNDING_S": "0.5", "KVCTL_TIMEOUT": "30s"}
    with private_network() as within:
        follow(page, Demo((), within, variables), tmp_path, part=part)
    assert "has no effect" not in "".join(each.read_text() for each in tmp_path.glob("n?.log"))


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a network in which the page's ports are free")
def test_the_set_up_of_users_can_run_twice(environment: dict[str, str], tmp_path: Path) -> None:  # noqa: F811
    variables = environment | {"KVSTORE_TIMEOUTS_FOUNDING_S": "0.5", "KVCTL_TIMEOUT": "30s"}
    with private_network() as within:
        follow("docs/operations/security.md", Demo((), within, variables), tmp_path, times=2, part="users")
