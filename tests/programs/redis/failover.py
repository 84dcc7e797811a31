"""Python's clients with the guide's settings for Sentinel.

python -m tests.programs.redis.failover ROLE MASTER TOKEN ADDRESS...

The role `clients` prints the numbers that were acknowledged. Any other is the queue of a worker of Celery.
"""

import itertools
import os
import re
import sys
import threading
import time
from contextlib import suppress

from celery import Celery
from django.conf import settings as django_settings
from django_redis.cache import RedisCache
from redis import RedisError

from kvstore.base.config import split_address
from tests.support.pages import ROOT, blocks_of


def settings_of(master, token, *addresses):
    """If KVCTL_CA names a file, they are those for TLS."""
    blocks = blocks_of((ROOT / "docs/guides/redis.md").read_text())
    text = next(block.text for block in blocks if block.language == "python")
    if ca := os.environ.get("KVCTL_CA"):
        text = text.replace("{}  # With TLS: ", "").replace("ca.pem", ca)
    text = re.sub("NODES = .*", f"NODES = {[*map(split_address, addresses)]}", text)
    exec(text.replace("mycluster", master).replace("mytoken", token), settings := {})
    return settings


def celery_app(settings):
    app = Celery(set_as_current=False)
    app.conf.update({name: value for name, value in settings.items() if re.match("[a-z]+_", name)})

    @app.task(name="echo", shared=False)
    def echo(number, held_by=None):
        """With `held_by`, it makes that file, and ends when the file is gone."""
        if held_by and not os.path.exists(f"{held_by}.over"):
            open(held_by, "w").close()
            while os.path.exists(held_by):
                time.sleep(0.05)
        return number

    return app


def repeat(name, step):
    for number in itertools.count():
        with suppress(RedisError):
            step(number)
            os.write(1, f"{name} {number}\n".encode())
        time.sleep(0.2)


def main(role, *arguments):
    settings = settings_of(*arguments)
    if role != "clients":
        options = ["--without-mingle", "--without-gossip", "--without-heartbeat", "--pool=solo", "-linfo"]
        celery_app(settings).worker_main(["worker", *options, "-Q", role, "-n", role])
        return
    django_settings.configure()
    cache = RedisCache(settings["CACHES"]["default"]["LOCATION"], settings["CACHES"]["default"])
    threading.Thread(target=repeat, args=("django-redis", lambda number: cache.set(number, 1, None))).start()
    repeat("redis-py", lambda number: settings["redis"].rpush("redis-py", number))


if __name__ == "__main__":
    main(*sys.argv[1:])
