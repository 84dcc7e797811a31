"""Which Python runs this process, and whether it was built with profile-guided optimisation (PGO)."""

import platform
import sysconfig
from typing import Final

_PGO_OPTIONS: Final = ("--enable-optimizations", "-fprofile-use", "-fprofile-instr-use")


def describe() -> str:
    """The implementation and its version, such as `CPython 3.14.8`."""
    return f"{platform.python_implementation()} {platform.python_version()}"


def is_optimised() -> bool | None:
    """Whether the interpreter was built with PGO, or None if its build settings do not show it."""
    setting = sysconfig.get_config_var
    if setting("Py_DEBUG"):
        return False
    arguments = setting("CONFIG_ARGS")
    if not arguments or platform.python_implementation() != "CPython":
        return None
    # Not PGO_PROF_USE_FLAG: it names the flags that PGO would use, also in builds without it.
    words = f"{arguments} {setting('PY_CORE_CFLAGS')}".replace("--enable-optimizations=no", "")
    if any(option in words for option in _PGO_OPTIONS):
        return True
    # Debian and Ubuntu build /usr/bin/python3 with PGO, but `sysconfig` reports the settings of their shared
    # library, which is built without it. So the answer is unknown for a system Python.
    return None if setting("prefix") == "/usr" else False
