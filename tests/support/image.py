"""The container image of this working tree."""

import os
import subprocess
from functools import cache
from pathlib import Path


@cache
def built_image() -> str:
    # Use the classic builder and the host's network, because some engines support nothing else.
    subprocess.run(
        ["docker", "build", "--quiet", "--network", "host", "--tag", "kvstore:test", "."],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "DOCKER_BUILDKIT": "0"},
        check=True,
    )
    return "kvstore:test"
