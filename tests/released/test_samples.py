"""Each YAML file and block of the last release that its readers accept means the same to today's."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.differences import assert_listed
from tests.released.selection import pages_of
from tests.support.pages import blocks_of
from tests.support.releases import LAST_RELEASE, PROJECT, check_out

pytestmark = pytest.mark.slow


@pytest.mark.always
def test_the_sample_files_of_the_last_release_keep_their_meaning(tmp_path):
    root = check_out(LAST_RELEASE, tmp_path)
    texts = {str(path.relative_to(root)): path.read_text() for path in root.rglob("*.yaml")}
    for page in pages_of(root):
        blocks = blocks_of((root / page).read_text())
        texts |= {f"{page}:{each.line}": each.text for each in blocks if each.language == "yaml"}
    then, today = meanings_of(texts, root), meanings_of(texts, PROJECT)
    assert "cluster.yaml as cluster.yaml" in then
    found = {name: "it is refused" for name in then if name not in today}
    for name in then.keys() & today.keys():
        found |= {path: f"{problem} in {name}" for path, problem in changes(then[name], today[name], "")}
    assert_listed(found, of_tests=False)


def meanings_of(texts, root):
    command = [sys.executable, "-P", Path(__file__).with_name("read_samples.py")]
    environment = os.environ | {"PYTHONPATH": str(root)}
    return json.loads(subprocess.check_output(command, input=json.dumps(texts), env=environment, text=True))


def changes(then, today, path):
    """The values that differ, defaults included. Today's result may have further fields, and sections in
    place of None."""
    if isinstance(then, dict) and isinstance(today, dict):
        for name in then.keys() - {"unused", "ineffective"}:
            yield from changes(then[name], today.get(name), f"{path}.{name}".lstrip("."))
    elif isinstance(then, list) and isinstance(today, list) and len(then) == len(today):
        for pair in zip(then, today, strict=True):
            yield from changes(*pair, path)
    elif then != today and not (then is None and isinstance(today, dict)):
        yield path, f"{then!r} became {today!r}"
