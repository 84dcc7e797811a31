"""Counts the bytecodes that three simulated nodes run for a lone put by HTTP, and prints them by function.

    python -m tests.sim.costs.bytecodes

Only the package's own code counts. The simulator replaces sockets, the parser of HTTP and RocksDB.
"""

import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import kvstore
from tests.sim.stages.script import N1, Script

PACKAGE = f"{Path(kvstore.__file__).parent}/"
PUT_COUNT = 200
PUT_EVERY_S = 0.002
"""About the pace of a lone caller on real nodes. It decides how many puts share a tick."""


def of_a_lone_put():
    """The bytecodes of one put, by function."""
    script = Script(seed=1)
    script.world.after_event = lambda: None
    script.start()
    script.lead(N1)
    script.run(5.0)
    put_in_turn(script)
    with counting() as counts:
        put_in_turn(script)
    return Counter({name: count / PUT_COUNT for name, count in counts.items()})


def put_in_turn(script):
    for number in range(PUT_COUNT):
        until = script.world.now + PUT_EVERY_S
        assert script.put(N1, f"key{number % 10}", "v" * 64).status in (200, 201)
        script.world.run_until(max(until, script.world.now))


@contextmanager
def counting():
    monitoring, by_code, by_name = sys.monitoring, Counter(), Counter()
    tool, event = monitoring.PROFILER_ID, monitoring.events.INSTRUCTION

    def on_instruction(code, _offset):
        if not code.co_filename.startswith(PACKAGE):
            return monitoring.DISABLE
        by_code[code.co_filename, code.co_qualname] += 1

    monitoring.use_tool_id(tool, __name__)
    monitoring.register_callback(tool, event, on_instruction)
    monitoring.set_events(tool, event)
    try:
        yield by_name
    finally:
        monitoring.free_tool_id(tool)
    by_name.update({f"{path.removeprefix(PACKAGE)}: {name}": n for (path, name), n in by_code.items()})


if __name__ == "__main__":
    found = of_a_lone_put()
    for name, count in [("all", found.total()), *found.most_common()]:
        print(f"{count:8.0f}  {name}")
