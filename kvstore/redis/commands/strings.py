"""Commands on strings."""

from kvstore.redis.database import Database
from kvstore.redis.replies import OK, Reply
from kvstore.redis.table import Arguments, command


@command("get", 2, "readonly")
def get(database: Database, arguments: Arguments) -> Reply:
    record = database.string(arguments[0])
    return None if record is None else record[0]


@command("set", 3, "write")
def set_(database: Database, arguments: Arguments) -> Reply:
    database.remove(arguments[0])
    database.store_string(arguments[0], arguments[1], None)
    return OK
