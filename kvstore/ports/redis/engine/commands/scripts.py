"""EVAL and SCRIPT. A handler yields requests to the Lua interpreter, and runs the commands a script calls.

Even EVAL_RO has the flag `write`, because only a shard's leader has an interpreter."""

from collections.abc import Sequence
from typing import Final, cast

from kvstore.ports.redis.engine import stored_scripts
from kvstore.ports.redis.engine.arguments import integer
from kvstore.ports.redis.engine.calls import call, encode_paced
from kvstore.ports.redis.engine.database import Database
from kvstore.ports.redis.engine.lua_messages import (
    Compile,
    Finished,
    Invalid,
    Killed,
    LuaAnswer,
    RedisCall,
    Resume,
    Run,
)
from kvstore.ports.redis.engine.outcomes import Work
from kvstore.ports.redis.engine.replies import OK, CommandError, Encoded, Error, Reply, TooLarge, WrongArity
from kvstore.ports.redis.engine.table import NO_KEYS, Arguments, command, lookup, quoted

_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."
_NO_WRITES: Final = b"no-writes"
_SHEBANG_FLAGS: Final = {_NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}
"""The flags allowed in a script's `#!lua` line. All but `no-writes` are accepted and ignored."""
_SHEBANG_BYTES_MAX: Final = 1024
_SEEDS: Final = 1 << 31


def evaluate(database: Database, arguments: Arguments, *, by_sha: bool, is_read_only: bool) -> Work[Reply]:
    if by_sha and len(arguments[0]) != stored_scripts.SHA_BYTES:
        raise CommandError(_NO_SCRIPT)
    key_count, rest = integer(arguments[1]), arguments[2:]
    if key_count > len(rest):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if key_count < 0:
        raise CommandError("ERR Number of keys can't be negative")
    source = stored_scripts.find(database, arguments[0]) if by_sha else arguments[0]
    if source is None:
        raise CommandError(_NO_SCRIPT)
    flags = _shebang_flags(source)
    if not by_sha and database.keeps_scripts:
        stored_scripts.keep(database, source)
    if is_read_only and flags is not None and _NO_WRITES not in flags:
        yield from _compile(database, source)
        return Error(b"ERR Can not execute a script with write flag using *_ro command.")
    seed = database.records.random(_SEEDS)
    run = Run(source, rest[:key_count], rest[key_count:], database.protocol, seed, _shares_time(database))
    return (yield from _run(database, run, is_read_only or _NO_WRITES in (flags or ())))


def has_valid_key_count(words: Arguments) -> bool:
    return words[2].isdigit() and len(words[2]) < 10 and 3 + int(words[2]) <= len(words)


def _declared_keys(words: Arguments) -> Arguments:
    return words[3 : 3 + int(words[2])] if has_valid_key_count(words) else ()


def _register_eval(name: str, *, by_sha: bool) -> None:
    @command(name, -3, "write noscript", _declared_keys)
    def run(database: Database, arguments: Arguments) -> Work[Reply]:
        return evaluate(database, arguments, by_sha=by_sha, is_read_only=name.endswith("_ro"))


for _name in ("eval", "evalsha", "eval_ro", "evalsha_ro"):
    _register_eval(_name, by_sha="sha" in _name)


@command("script|load", 3, "write noscript", NO_KEYS)
def script_load(database: Database, arguments: Arguments) -> Work[Reply]:
    (source,) = arguments
    _shebang_flags(source)
    stored_scripts.keep(database, source)
    yield from _compile(database, source)
    return stored_scripts.sha_of(source)


@command("script|exists", -3, "readonly noscript", NO_KEYS)
def script_exists(database: Database, arguments: Arguments) -> Work[Reply]:
    found = []
    for sha in arguments:
        found.append(int(stored_scripts.find(database, sha) is not None))
        yield from database.pace(1)
    return found


@command("script|flush", -2, "write admin audited noscript", NO_KEYS)
def script_flush(database: Database, arguments: Arguments) -> Work[Reply]:
    if not database.keeps_scripts:
        raise CommandError("ERR SCRIPT FLUSH inside MULTI works only in database 0, which keeps the scripts")
    if not _is_flush_mode(arguments):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    yield from stored_scripts.flush(database)
    return OK


@command("function|flush", -2, "noscript", NO_KEYS)
def function_flush(database: Database, arguments: Arguments) -> Reply:
    """FUNCTION FLUSH only checks its arguments: FUNCTION LOAD is not supported, so no functions exist."""
    if len(arguments) > 1:
        raise CommandError(
            "ERR unknown subcommand or wrong number of arguments for 'flush'. Try FUNCTION HELP."
        )
    if not _is_flush_mode(arguments):
        raise CommandError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    return OK


def _compile(database: Database, source: bytes) -> Work[None]:
    _reply_of((yield Compile(source, _shares_time(database))))


def _run(database: Database, run: Run, is_read_only: bool) -> Work[Reply]:
    was_atomic = database.is_atomic
    database.is_atomic = database.is_in_script = True
    try:
        answer: LuaAnswer = yield run
        while isinstance(answer, RedisCall):
            database.protocol = answer.protocol
            if answer.unread:
                reply = yield from _call_all(database, answer.unread, is_read_only)
            else:
                reply = yield from _call(database, answer.words, is_read_only)
            reply = yield from encode_paced(database, reply, 0)
            answer = yield Resume(reply)
    finally:
        database.is_atomic, database.is_in_script, database.protocol = was_atomic, False, run.protocol
    return _reply_of(answer)


def _call(database: Database, words: Arguments, is_read_only: bool) -> Work[Reply]:
    if (refusal := _refusal(words, is_read_only)) is None:
        return cast("Reply", (yield from call(database, words)))
    is_select = len(words) == 2 and words[0].lower() == b"select"
    return OK if is_select and words[1] == b"%d" % database.number else refusal


def _call_all(database: Database, calls: Sequence[Arguments], is_read_only: bool) -> Work[Reply]:
    for number, words in enumerate(calls, 1):
        if isinstance(reply := (yield from _call(database, words, is_read_only)), Error):
            return [number, reply]
        yield from database.pace(1)
    return []


def _reply_of(answer: Finished | Invalid | Killed) -> Reply:
    if isinstance(answer, Invalid):
        raise CommandError(b"ERR Error compiling script (new function): " + answer.problem)
    if isinstance(answer, Killed):
        raise TooLarge(f"ERR {answer.reason}; nothing was written")
    return Encoded(answer.reply)


def _refusal(words: Arguments, is_read_only: bool) -> Error | None:
    try:
        found = lookup(words)
    except CommandError as error:
        if isinstance(error, WrongArity):
            return Error(b"ERR Wrong number of args calling Redis command from script")
        return Error(b"ERR Unknown Redis command called from script")
    if "noscript" in found.flags or "admin" in found.flags or found.handler is None:
        return Error(b"ERR This Redis command is not allowed from script")
    if is_read_only and "write" in found.flags:
        return Error(b"ERR Write commands are not allowed from read-only scripts.")
    return None


def _shebang_flags(source: bytes) -> set[bytes] | None:
    """Returns the flags of a first line such as `#!lua flags=no-writes`, or None if there is no such line."""
    if not source.startswith(b"#!"):
        return None
    line, newline, _ = source[:_SHEBANG_BYTES_MAX].partition(b"\n")
    if not newline:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(b"ERR Unexpected engine in script shebang: " + quoted(engine))
    flags = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(b"ERR Unknown lua shebang option: " + quoted(option))
        listed = option.removeprefix(b"flags=")
        for flag in listed.split(b",") if listed else ():
            if flag not in _SHEBANG_FLAGS:
                raise CommandError(b"ERR Unexpected flag in script shebang: " + quoted(flag))
            flags.add(flag)
    return flags


def _shares_time(database: Database) -> bool:
    """Returns True if an earlier script ran in this MULTI, whose time limit this one may share."""
    has_run, database.has_run_script = database.has_run_script, True
    return has_run and database.is_atomic


def _is_flush_mode(arguments: Arguments) -> bool:
    return not arguments or (len(arguments) == 1 and arguments[0].lower() in (b"sync", b"async"))
