"""Recognizes the two steps in which a worker of Celery or RQ takes a job, so that a full quota or disk cannot
separate them.

The worker pops the job, and then records it as running in a MULTI of its own. If that is refused, the worker
exits and the job is lost. So a record may use the margin of moves, and a pop is refused unless that margin
has room. Celery's steps are told by their form, because users can change the names of its keys. No state
links the steps, because the store may fill or the leader change in between.
"""

from typing import Final

from kvstore.ports.redis.service.wire import CommandOrMulti, Multi
from kvstore.store.quotas.use import Use

RECORD_ROOM: Final = Use(bytes=4 << 10, keys=10)
"""More than a record adds to what its pop has freed."""
_CELERY_FIELD: Final = b'"delivery_tag":'
_RQ_QUEUES: Final = b"rq:queue:"
_RQ_RUNNING: Final = b"rq:wip:"


def pops_job(command: CommandOrMulti, reply: bytes) -> bool:
    match command:
        case [name, bytes(key), *_] if name.lower() in (b"blpop", b"lpop"):
            return key.startswith(_RQ_QUEUES)
        case [name, *_] if name.lower() in (b"brpop", b"rpop"):
            return _CELERY_FIELD in reply
    return False


def records_job(command: CommandOrMulti) -> bool:
    match command:
        case Multi(commands=[[zadd, _, _, tag], [hset, _, field, bytes(job)]]) if _CELERY_FIELD in job:
            return (zadd.lower(), hset.lower(), tag) == (b"zadd", b"hset", field)
        case Multi(commands=commands):
            return any(map(_marks_as_running, commands))
    return False


def _marks_as_running(words: object) -> bool:
    match words:
        case [bytes(name), bytes(key), *_]:
            return key.startswith(_RQ_RUNNING) and name.lower() == b"zadd"
    return False
