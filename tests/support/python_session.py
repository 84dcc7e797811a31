"""Runs Python files one after the other in one module, like the interactive prompt, with top-level `await`.

The argument is the file descriptor from which the file names are read. After each file, a zero byte is
written to stdout.
"""

import ast
import asyncio
import os
import sys
from inspect import CO_COROUTINE
from pathlib import Path
from types import FunctionType


def main() -> None:
    names: dict[str, object] = {"__name__": "__main__"}
    with os.fdopen(int(sys.argv[1])) as asked, asyncio.Runner() as runner:
        for line in asked:
            name = line.rstrip("\n")
            code = compile(Path(name).read_text(), name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            # Run outside of the loop, because the code may call `asyncio.run`.
            done = FunctionType(code, names)()
            if code.co_flags & CO_COROUTINE:
                runner.run(done)
            print(end="\0", flush=True)


main()
