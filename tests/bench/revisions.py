"""Checks out older revisions of this project, for benchmarks to compare against."""

import subprocess
import tempfile
from pathlib import Path

from chaos.targets.local import PROJECT


def checked_out(revision: str, scratch: Path) -> Path:
    """A new directory that holds the project's package at this revision."""
    packed = subprocess.run(
        ["git", "-C", str(PROJECT), "archive", revision, "kvstore"], stdout=subprocess.PIPE, check=True
    )
    source = Path(tempfile.mkdtemp(dir=scratch, prefix="source-"))
    subprocess.run(["tar", "-x", "-C", str(source)], input=packed.stdout, check=True)
    return source


def source_of(name: str, scratch: Path) -> Path:
    """The directory with the package of `ours`, of another checkout, or of a revision."""
    if name == "ours":
        return PROJECT
    return Path(name).resolve() if Path(name, "kvstore").is_dir() else checked_out(name, scratch)
