"""The one error of this package."""


class ConfigError(Exception):
    """The configuration cannot be used: a usage error, exit code 2. The text is for the operator."""

    def __init__(self, file: str, path: str, problem: str) -> None:
        text = f"{file}: {path}: {problem}" if path else f"{file}: {problem}"
        # Names from the file must not reach a terminal as escape sequences.
        super().__init__("".join(each if each.isprintable() else ascii(each)[1:-1] for each in text))
        self.file = file
        self.path = path
        self.problem = problem
