"""Runs the tests of redis-py's source package: `python -m tests.programs.redis.redis_py SERVER DIRECTORY …`.

SERVER is `nodes` or `real-redis`, and further arguments go to pytest. Run it in a network namespace of its
own, because some of those tests connect to fixed ports of localhost.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.programs import installed
from tests.programs.redis.servers import RedisNodes, real_redis

FILES = ("commands", "pipeline", "lock", "scripting", "pubsub")


def main(server, directory, *options):
    with ExitStack() as stack:
        if server == "nodes":
            address = stack.enter_context(RedisNodes(Path(directory))).follower()
        else:
            address = stack.enter_context(real_redis(directory)).address
        url = f"redis://{address}/0"
        command = [sys.executable, "-m", "pytest", "-q", "-p", "left_out", "-p", "no:cacheprovider"]
        command += ["--redis-url", url, "--redis-mod-url", url, "--timeout", "120", "--tb", "native"]
        command += ["--disable-warnings"]
        command += ["-m", "not (onlycluster or redismod or replica)", *options]
        command += [f"tests/test_{name}.py" for name in FILES]
        variables = os.environ | {"PYTHONPATH": str(Path(__file__).parent), "SERVER": server}
        return subprocess.call(command, cwd=installed.source_of("redis"), env=variables)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
