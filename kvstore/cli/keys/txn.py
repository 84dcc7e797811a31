"""`kvctl txn`: runs a transaction given as options or as a JSON document."""

import re
import shlex
import sys
from collections.abc import Callable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any

import click

from kvstore.base.encoding.api import check_ordered_bytes
from kvstore.cli import exit_codes, output
from kvstore.cli.arguments import content_of, value_of
from kvstore.cli.command import Command
from kvstore.cli.failures import READ_BACK, Quiet
from kvstore.cli.global_settings import DURATION, Settings
from kvstore.cli.keys.kv import item_fields, key_of
from kvstore.client import op
from kvstore.client.compares import Compare, when
from kvstore.client.item import Item
from kvstore.client.op import Operation
from kvstore.client.results import DeleteResult, IncrResult, PutResult
from kvstore.client.transactions import Committed
from kvstore.errors import InvalidArgument
from kvstore.spans import span_of

if TYPE_CHECKING:
    from kvstore.base.encoding.txn_bodies import Test, TxnOp

type _Parts = tuple[list[Compare], list[Operation[Any]], list[Operation[Any]]]

_COMPARE = re.compile(
    r"(?P<key>.+?)\.(?P<subject>value|bytes|number|count|revision|create_revision|version)\s*"
    r"(?P<relation>==|!=|<=|>=|=|<|>)\s?(?P<operand>.*)",
    re.DOTALL,
)
"""Matches a compare like `a.version >= 2`. The key ends at the first `.value`, `.version` etc. that is
followed by a relation. Everything after the relation is the operand."""
_PRESENCE = re.compile(r"(?P<key>.*\S)\s+(?P<what>absent|exists)", re.DOTALL)
_RELATIONS = {"==": "eq", "=": "eq", "!=": "ne", "<": "lt", "<=": "le", ">": "gt", ">=": "ge"}
_NUMBERS = ("number", "count", "revision", "create_revision", "version")


@click.command(cls=Command, is_write=True, if_unknown=READ_BACK)
@click.argument("source", required=False, metavar="[- | @FILE]")
@click.option("--if", "compares", multiple=True, metavar="COMPARE", help="May be repeated: all must hold.")
@click.option("--then", "then", multiple=True, metavar="OP", help="Run if all compares hold.")
@click.option("--else", "otherwise", multiple=True, metavar="OP", help="Run if a compare fails.")
def txn(
    settings: Settings,
    source: str | None,
    compares: tuple[str, ...],
    then: tuple[str, ...],
    otherwise: tuple[str, ...],
) -> None:
    """Run the --then operations if every --if holds, else the --else operations. The transaction is atomic
    across all keys and shards. Exits 0 if the compares held, and 4 if not.

    \b
    COMPARE is one of
      KEY.value == TEXT     also = != < <= > >=; for an absent key only != holds
      KEY.number >= 30      the value as a whole number; an absent key has 0
      KEY.bytes >= 30       like .value, which refuses to order by TEXT that looks like a number
      PREFIX.count < 4      the number of keys that begin with PREFIX
      KEY.revision == 7     also .version and .create_revision; an absent key has 0
      KEY absent            KEY exists
    KEY ends at the first match from the left. TEXT is everything after the relation and one space, except
    trailing spaces. For other keys and values, use a JSON document.

    \b
    OP is one of
      put KEY VALUE [--ttl 30s] [--lease ID]           del KEY
      incr KEY [BY] [--min N] [--max N] [--ttl 30s]    get KEY
    with quotes as in a shell. VALUE may be - or @FILE, as in `kvctl put`.

    \b
    Or give "-" (stdin) or @FILE, a JSON document in the format of POST /v1/txn, for example
      {"if":[{"key":"a","revision":{"eq":0}}],"then":[{"op":"put","key":"a","value":"1"}],"else":[]}
    A document may also have {"op":"enqueue","queue":…,"value":…} and {"op":"ack","queue":…,"token":…}.

    \b
    Output: raw, the default, has the result of each get and incr, one per line; json has everything.

    \b
    Examples:
      kvctl txn --if 'job absent' --then 'put job me' || echo taken
      kvctl txn --then 'incr account/ann -5' --then 'incr account/bob 5'
      id=$(kvctl lease grant 30s) && kvctl txn --then "put worker/7 here --lease $id"
      kvctl txn --if 'cfg.version >= 2' --then 'get cfg' --else 'put cfg new' -o json || true
      echo '{"then":[{"op":"get","key":"cfg"},{"op":"get","key":"job"}]}' | kvctl txn -
    """
    if source is not None:
        if compares or then or otherwise:
            raise click.UsageError("give either a document, or --if, --then and --else")
        parts = _of_document(content_of(source.removeprefix("@")))
    else:
        if not compares and not then:
            raise click.UsageError("give --if and --then, or a document: -, @FILE")
        read_once = cache(value_of)
        parts = (
            [_compare(each, f"--if {at}") for at, each in enumerate(compares, 1)],
            [_op(each, f"--then {at}", read_once) for at, each in enumerate(then, 1)],
            [_op(each, f"--else {at}", read_once) for at, each in enumerate(otherwise, 1)],
        )
    with settings.client() as client:
        done = client.commit(*parts)
    _show(settings, done, parts[1] if done.succeeded else parts[2])
    if not done.succeeded:
        settings.hint("the compares do not hold")
        raise Quiet(exit_codes.PRECONDITION_FAILED)


def _compare(text: str, where: str) -> Compare:
    text = text.strip()
    found = _COMPARE.fullmatch(text)
    if found is None:
        presence = _PRESENCE.fullmatch(text)
        if presence is None:
            raise click.UsageError(
                f"{where}: expected KEY.value == TEXT, KEY.number >= N, KEY.revision == N, PREFIX.count < N, "
                "KEY absent or KEY exists"
            )
        about = when(key_of(presence["key"]))
        return about.absent() if presence["what"] == "absent" else about.exists()
    key, subject, relation = key_of(found["key"]), found["subject"], _RELATIONS[found["relation"]]
    if subject not in _NUMBERS:
        operand = key_of(found["operand"])
        if subject == "value" and relation not in ("eq", "ne"):
            check_ordered_bytes(operand, f"{where}: KEY.value", "KEY.number", "KEY.bytes")
        return Compare(key, subject, relation, operand)
    if subject in ("number", "count") and re.fullmatch(r"([\"']).*\1|.*[*\s]", found["key"], re.DOTALL):
        raise click.UsageError(
            f"{where}: the key would be taken as it stands, and so compare 0. Leave out the quotes, "
            "the * or the blank. If they belong to the key, use a JSON document"
        )
    try:
        number = int(found["operand"])
    except ValueError:
        raise click.UsageError(f"{where}: expected a whole number after {found['relation']}") from None
    start, end = span_of(key) if subject == "count" else (key, None)
    return Compare(start, subject, relation, number, end)


def _op(text: str, where: str, value: Callable[[str], bytes]) -> Operation[Any]:
    try:
        return _op_of_words(shlex.split(text), value)
    except ValueError, IndexError:
        raise click.UsageError(
            f"{where}: expected put KEY VALUE [--ttl D] [--lease ID], get KEY, del KEY or incr KEY [BY] "
            "[--min N] [--max N] [--ttl D], with quotes around words that contain spaces"
        ) from None


def _op_of_words(words: list[str], value_of: Callable[[str], bytes]) -> Operation[Any]:
    """Parses the words of one --then or --else. Raises ValueError or IndexError if they are invalid."""
    match words:
        case ["put", key, value, *options]:
            ttl, lease = _options(options, "--ttl", "--lease")
            return op.put(key_of(key), value_of(value), ttl=_seconds(ttl), lease=lease)
        case ["get", key]:
            return op.get(key_of(key))
        case ["del" | "delete", key]:
            return op.delete(key_of(key))
        case ["incr", key, *options]:
            by = int(options.pop(0)) if len(options) % 2 else 1
            ttl, *bounds = _options(options, "--ttl", "--min", "--max")
            low, high = (None if each is None else int(each) for each in bounds)
            return op.incr(key_of(key), by, min=low, max=high, ttl=_seconds(ttl))
    raise ValueError("no operation")


def _options(words: list[str], *names: str) -> list[str | None]:
    """The value of each named option. Raises ValueError for other words."""
    given = dict(zip(words[::2], words[1::2], strict=True))
    if 2 * len(given) < len(words) or not given.keys() <= {*names}:
        raise ValueError("repeated or unknown option")
    return [given.get(name) for name in names]


def _seconds(duration: str | None) -> float | None:
    return None if duration is None else DURATION.convert(duration, None, None)


def _of_document(content: bytes) -> _Parts:
    """Parses a JSON transaction with the node's own parser, so that kvctl accepts what a node accepts."""
    import msgspec

    from kvstore.base.encoding.bodies import decoded
    from kvstore.base.encoding.txn_bodies import EXPECTED, TxnDocument, tests_of
    from kvstore.base.encoding.value_count import ValueLimits

    try:
        # The limits are the node's to check, since they depend on its settings.
        found = decoded(
            msgspec.json.Decoder(TxnDocument), content, EXPECTED, ValueLimits(sys.maxsize), "the document"
        )
        return (
            [_document_compare(each) for each in tests_of(found)],
            [_document_op(each, f"$.then[{number}]") for number, each in enumerate(found.then)],
            [_document_op(each, f"$.else[{number}]") for number, each in enumerate(found.otherwise)],
        )
    except ValueError as error:
        raise click.UsageError(f"the document: {error}") from None
    except InvalidArgument as error:
        raise click.UsageError(error.detail) from None


def _document_compare(test: Test) -> Compare:
    operand: int | bytes | str | None = test.operand
    if test.field == "lease":
        operand = operand.decode() if isinstance(operand, bytes) else ""
    assert operand is not None
    key, end = test.span or (test.key, None)
    # The parser has refused what `value` refuses.
    return Compare(key, "bytes" if test.field == "value" else test.field, test.operator, operand, end)


def _document_op(parsed: TxnOp, where: str) -> Operation[Any]:
    from msgspec import to_builtins

    from kvstore.base.encoding.bodies import bytes_of

    given: dict[str, Any] = to_builtins(parsed, builtin_types=(bytes,))
    fields = {name: value for name, value in given.items() if value is not None and value is not False}
    name = fields.pop("op")
    if name in ("put", "enqueue"):
        fields["value"] = bytes_of(fields.pop("value", None), fields.pop("value_b64", None), "value", where)
    if "queue" in fields:
        return op.QueueOperation(name, fields["queue"].encode(), fields)
    key = bytes_of(fields.pop("key", None), fields.pop("key_b64", None), "key", where)
    return Operation(name, key, fields)


def _show(settings: Settings, done: Committed, operations: Sequence[Operation[Any]]) -> None:
    form = settings.form("raw")
    if form == "raw":
        for result in done.results:
            if isinstance(result, Item):
                output.bare(result.value, settings.output, is_line=True)
            elif isinstance(result, IncrResult):
                click.echo(result.value)
            elif result is None:
                click.echo()
        return
    rows = [_row(each, result) for each, result in zip(operations, done.results, strict=True)]
    if form == "table":
        of_queues = ("queue", "id") if any("queue" in row for row in rows) else ()
        columns = ("op", "key", "value", "revision", "created", "deleted", *of_queues)
        output.show_rows(form, "results", rows, columns)
    else:
        revisions = {str(shard): revision for shard, revision in done.revisions.items()}
        output.show(form, {"succeeded": done.succeeded, "results": rows, "revisions": revisions})


def _row(operation: Operation[Any], result: Any) -> dict[str, Any]:
    if isinstance(operation, op.QueueOperation):
        return {"op": operation.name, "queue": operation.fields["queue"], "id": result}
    row: dict[str, Any] = {"op": operation.name, **output.named_bytes("key", operation.key)}
    match result:
        case Item():
            return row | {name: value for name, value in item_fields(result).items() if name[:3] != "key"}
        case PutResult(revision, version, created):
            return row | {"revision": revision, "version": version, "created": created}
        case DeleteResult(deleted, revision):
            return row | {"deleted": deleted, "revision": revision}
        case IncrResult(value, revision):
            return row | {"value": value, "revision": revision}
        case _:
            return row | {"value": None}
