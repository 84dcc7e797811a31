"""A token that is kept in a file, and may be replaced there while the client runs."""

import logging
import os
from pathlib import Path

from kvstore.base.file_versions import version_of
from kvstore.base.interruptions import raise_if_from_signal
from kvstore.base.user_files import read_file, text_of
from kvstore.client import arguments
from kvstore.errors import InvalidArgument

log = logging.getLogger("kvstore.client")


class TokenFile:
    """Threads may share it. It has no lock, which a fork could leave held: at worst, two threads read the
    same file."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Raises InvalidArgument if the file cannot be read, or holds no token."""
        # The program may change its directory. Symbolic links stay, because a rotation may redirect them.
        self._path = str(Path(path).absolute())
        self._in_use = version_of(self._path), self._read()
        self._logged: tuple[int, ...] | None = None

    def current(self) -> str:
        """Return the token, at the cost of one `stat` while the file is unchanged. An unusable file is
        logged once and tried again by the next call; the old token stays meanwhile."""
        if (version := version_of(self._path)) != self._in_use[0]:
            try:
                self._in_use = version, self._read()
            except InvalidArgument as error:
                if version != self._logged:
                    self._logged = version
                    log.warning("the old token stays in use: %s", error)
        return self._in_use[1]

    def _read(self) -> str:
        try:
            return arguments.token(text_of(read_file(self._path)).strip()) or ""
        except (OSError, ValueError, InvalidArgument) as error:
            raise_if_from_signal(error)
            problem = error.strerror if isinstance(error, OSError) else "expected one token, and nothing else"
        # A token that was given in place of a path must not get into a log.
        shown = "given" if Path(self._path).name.startswith("kv_") else self._path
        raise InvalidArgument(f"the token file {shown}: {problem}")
