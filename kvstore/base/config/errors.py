"""The error for an unusable configuration."""


class ConfigError(Exception):
    """The configuration cannot be used. The message is for the operator, and the exit code is 2."""

    def __init__(self, file: str, path: str, problem: str) -> None:
        super().__init__(printable(f"{file}: {path}: {problem}" if path else f"{file}: {problem}"))
        self.file = file
        self.path = path
        self.problem = problem


def printable(text: str) -> str:
    """Escape control characters, so that names from a file cannot send escape sequences to a terminal."""
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
