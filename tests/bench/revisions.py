"""Older revisions of this project, as peers of a benchmark."""

import subprocess
import tempfile
from pathlib import Path

from chaos.targets.local import PROJECT


def checked_out(revision: str, scratch: Path) -> Path:
    """A new directory with the project's package as the revision has it."""
    packed = subprocess.run(
        ["git", "-C", str(PROJECT), "archive", revision, "kvstore"], stdout=subprocess.PIPE, check=True
    )
    source = Path(tempfile.mkdtemp(dir=scratch, prefix="source-"))
    subprocess.run(["tar", "-x", "-C", str(source)], input=packed.stdout, check=True)
    return source
