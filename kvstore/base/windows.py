"""On Windows, only clients work. Nodes, gateways and backups need Unix' signals, file locks and syncs."""

import sys


def refusal(what: str) -> str:
    """Returns the line that tells a user of Windows where to run `what`, and "" on other systems."""
    return f"{what} does not run on Windows: use WSL or Docker" if sys.platform == "win32" else ""
