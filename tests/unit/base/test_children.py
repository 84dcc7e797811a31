import shutil
import subprocess
import sys

from kvstore.base import children

PARENT = """
import os, sys
sys.path.append(sys.argv[1])
from kvstore.base.children import command_for
command = [*command_for("kvstore.child"), "argument"]
os.execve(command[0], command, os.environ | {"PYTHONPATH": sys.argv[2]})
"""


def test_a_child_has_its_parents_kvstore_and_the_standard_library_first(tmp_path):
    own, other = tmp_path / "own", tmp_path / "other"
    for root in (own, other):
        (root / "kvstore/base").mkdir(parents=True)
        (root / "kvstore/__init__.py").touch()
    for folder in (own, other, tmp_path):
        (folder / "dataclasses.py").write_text("raise ImportError('a backport')")
    shutil.copy(children.__file__, own / "kvstore/base")
    (own / "kvstore/child.py").write_text("import dataclasses, sys; print(__name__, *sys.argv[1:])")
    command = [sys.executable, "-I", "-S", "-c", PARENT, own, other]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == ["__main__", "argument"]
