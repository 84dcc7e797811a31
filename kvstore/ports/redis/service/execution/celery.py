"""Recognizes the two steps in which a worker of Celery takes a job, so that a full disk cannot separate them.

The worker pops the job, and then records it as unacknowledged in a MULTI of its own. If that is refused, the
worker exits and the job is lost. The steps are told by their form, and not by the names of keys, which users
can change. No state links them, because the disk may fill or the leader change in between.
"""

from typing import Final

from kvstore.ports.redis.service.wire import CommandOrMulti, Multi

_JOB_FIELD: Final = b'"delivery_tag":'


def pops_job(command: CommandOrMulti, reply: bytes) -> bool:
    return isinstance(command, list) and command[0].lower() in (b"brpop", b"rpop") and _JOB_FIELD in reply


def records_job(command: CommandOrMulti) -> bool:
    match command:
        case Multi(commands=[[zadd, _, _, tag], [hset, _, field, bytes(job)]]):
            return (zadd.lower(), hset.lower(), tag) == (b"zadd", b"hset", field) and _JOB_FIELD in job
    return False
