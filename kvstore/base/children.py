"""Starts a module of kvstore in a child process, which imports the same copy of kvstore as its parent.

PYTHONPATH cannot do that: it would put all packages beside kvstore before the standard library, and old
backports such as `dataclasses` would then hide the real modules. So the child runs this file as a script.
"""

import os
import sys


def command_for(module: str) -> tuple[str, ...]:
    """Returns the counterpart of `python -m MODULE`. -P keeps the script's folder off the path."""
    return sys.executable, "-P", os.path.abspath(__file__), module


def _run(module: str) -> None:
    standard = os.path.dirname(os.__file__)
    sys.path.sort(key=lambda path: path != standard and not path.endswith("lib-dynload"))

    import runpy
    from importlib.machinery import PathFinder
    from importlib.util import module_from_spec

    root = os.path.normpath(os.path.join(__file__, "../../.."))
    sys.path.append(root)  # `pip install --target` puts the dependencies there too.
    spec = PathFinder.find_spec("kvstore", [root])
    assert spec is not None
    assert spec.loader is not None
    sys.modules["kvstore"] = package = module_from_spec(spec)
    spec.loader.exec_module(package)
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run(sys.argv.pop(1))
