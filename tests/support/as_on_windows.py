"""Importing this takes away what Python lacks on Windows."""

import importlib
import sys
import sysconfig

LACKING = {
    "signal": "SIGHUP SIGKILL SIGUSR1 SIGCHLD SIGALRM SIGTSTP SIGTTIN SIGTTOU SIGCONT SIGPIPE SIGQUIT",
    "os": "fork register_at_fork killpg geteuid getuid chown pread pwrite fdatasync statvfs O_CLOEXEC "
    "O_DIRECTORY sched_getaffinity",
    "time": "clock_gettime CLOCK_MONOTONIC CLOCK_BOOTTIME",
    "select": "poll",
}

if sys.platform != "win32":
    # These would load Windows' own modules.
    for name in [
        "aiohttp",
        "click.testing",
        "ctypes",
        "getpass",
        "multiprocessing",
        "prompt_toolkit",
        "ssl",
        "uuid",
    ]:
        importlib.import_module(name)
    importlib.import_module("asyncio").new_event_loop().close()  # The first loop chooses their kind.
    sysconfig.get_config_vars()
    sys.modules.update(dict.fromkeys(["fcntl", "resource", "uvloop"]))
    for module, names in LACKING.items():
        for name in names.split():
            vars(importlib.import_module(module)).pop(name, None)
    sys.platform = "win32"
