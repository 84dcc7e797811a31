"""python.md: from the source of what `kvstore.client`, `kvstore.apps` and `kvstore.testing` export."""

import ast
import inspect
import re
from annotationlib import Format, get_annotations

from kvstore import apps, client
from kvstore.apps.limits.limiter import BYTES_MAX
from kvstore.client import op
from kvstore.client.base.client import TTL_S_DEFAULT
from kvstore.testing import Cluster, async_plugin, plugin
from tests.reference.markdown import WIDTH, bullets, codes, link, page, paragraph, prose, table
from tests.reference.source import attribute_texts, definition_of

INTRODUCTION = """The signatures and docstrings of all that `kvstore.client`, `kvstore.apps` and
`kvstore.testing` export. [The Python clients](client.md) explains them with examples. A `Duration` is
seconds, text like `"30s"`, or a `timedelta`. An asyncio class takes the arguments of the blocking one, and
needs `async` before `with` and `for`. Where a signature shows no type, the parameter has its
usual one:"""
OPERATIONS = """`op.put`, `op.get`, `op.delete` and `op.incr` make operations for `Client.commit` and
`Batch.add`, from the same arguments as the methods of [`Batch`](#batch)."""
USUAL_TYPES = {
    "str | bytes": "key value name",
    "str | bytes | None": "prefix start end",
    "Duration | None": "timeout ttl wait max_staleness",
    "int | None": "revision if_revision limit min max",
    "str | None": "lease content_type user ip endpoint tier",
    "bool": "prev if_absent",
}
"""For each type, the parameters that have it in many signatures."""
GROUPS = {
    "Clients": (client, "Client AsyncClient"),
    "Results": (client, "Item Scan PutResult DeleteResult IncrResult TouchResult"),
    "Batches and transactions": (
        client,
        "Batch Pending op when When when_range WhenRange Compare Committed Transaction AsyncTransaction",
    ),
    "Typed values": (
        client,
        "Typed AsyncTyped TypedTransaction AsyncTypedTransaction Live AsyncLive InvalidValue",
    ),
    "Watches": (client, "Watch AsyncWatch Change Put Delete Expire Progress Resynced"),
    "Leases, locks and elections": (
        client,
        "Lease AsyncLease LeaseInfo Lock AsyncLock Held AsyncHeld Leader LockInfo LockHolder LockWaiter",
    ),
    "Work queues": (client, "Queue AsyncQueue Job AsyncJob QueueInfo QueueItem HeldItem Schedule"),
    "Rate limiters": (apps, "Limiter BlockingLimiter AsyncLimiter Verdict"),
    "Rate limits in web frameworks": (
        apps,
        "RequestLimiter LimitASGI LimitWSGI limit_aiohttp limit_flask limit_fastapi LimitExceeded "
        "LimitDjango limit_django",
    ),
    "Caches": (apps, "Cache CacheStats NearCache AsyncNearCache SharedCache AsyncSharedCache"),
    "Flags and experiments": (apps, "Experiments AsyncExperiments Variant Exposure override_flags"),
}
PLAINER = {
    "Observed": "Iterator[Leader | None]",
    "_Block": "ContextManager[None]",
    "verdict.Verdict": "Verdict",
    "TTL_S_DEFAULT": str(TTL_S_DEFAULT),
    "BYTES_MAX": str(BYTES_MAX),
}
"""What stands in signatures for names that mean nothing outside their module."""
NOT_FOR_CALLERS = {"Batch.settle", "Compare.fields", "Pending.resolve", "Pending.fail"}
"""Methods that only other modules of kvstore call."""
MADE_BY_CALLERS = re.compile(r"(Async)?(Client|Limiter|\w*Cache|Experiments)|Limit[AW]SGI")
"""The classes whose constructors are shown."""


def write():
    errors = [each for name in client.__all__ if is_error(each := getattr(client, name))]
    placed = {name for _, names in GROUPS.values() for name in names.split()}
    exported = {*client.__all__, *apps.__all__, *apps._FIRST_USED} - {each.__name__ for each in errors}
    assert exported - placed == {"errors"}, f"GROUPS has no heading for one of {sorted(exported - placed)}"
    index, blocks = [], []
    for title, (module, names) in GROUPS.items():
        index.append((link(title), f"`{module.__name__}`", ", ".join(link(f"`{n}`") for n in names.split())))
        blocks.append(f"## {title}")
        for name in names.split():
            blocks += [f"### `{name}`", *describe(module, name)]
    index += [
        (link("Errors"), "`kvstore.client`", ""),
        (link("Fixtures for pytest"), "`kvstore.testing`", link("`Cluster`")),
    ]
    return page(
        "The Python interface",
        paragraph(INTRODUCTION),
        table(
            ("parameters", "type"),
            ((codes(names.split()), f"`{kind}`") for kind, names in USUAL_TYPES.items()),
        ),
        table(("for", "package", "names"), index),
        *blocks,
        *describe_errors(errors),
        *describe_fixtures(),
    )


def describe(module, name):
    thing = getattr(module, name)
    if thing is op:
        yield paragraph(OPERATIONS)
    elif thing is client.Expire:
        yield from docstring_of(definition_of(thing))
        yield f"It has the attributes of {link('`Delete`')}."
    elif inspect.isfunction(thing):
        yield from describe_function(name, definition_of(thing))
    elif thing is apps.RequestLimiter:
        yield "The arguments that all the following middlewares and decorators share."
        yield list(docstring_of(definition_of(thing)))[-1]
    elif inspect.isclass(thing):
        twin = getattr(module, name[5:]) if name.startswith("Async") and name != "AsyncLimiter" else None
        yield from describe_class(name, thing, twin)
    else:
        yield f"One of {codes(each.__name__ for each in thing.__args__)}."


def describe_class(name, kind, twin=None):
    """Of an asyncio class, only the sentences and members that differ from those of its blocking `twin`."""
    members = members_of(kind)
    constructor = members.pop("__init__", None)
    is_made_by_callers = MADE_BY_CALLERS.fullmatch(name)
    if twin:
        said = set(map(as_blocking, sentences_of(twin)))
        yield paragraph(" ".join(each for each in sentences_of(kind) if as_blocking(each) not in said))
        twins = members_of(twin)
        if is_made_by_callers:
            assert parameters(constructor)[1:] == parameters(twins["__init__"])[1:], name
        same = [
            each for each in members if each in twins and parameters(members[each]) == parameters(twins[each])
        ]
        awaited = [each for each in same if is_awaited(kind, each)]
        members = {each: node for each, node in members.items() if each not in same}
        text = f"It works like {link(f'`{twin.__name__}`')}"
        text += ", except for the members below." if members else "."
        yield paragraph(text + (f" Await {codes(awaited)}." if awaited else ""))
    else:
        if is_made_by_callers:
            yield signature(name, constructor).replace("kv: C,", "kv: Client,")
        yield from docstring_of(definition_of(kind), name)
        if is_made_by_callers and ast.get_docstring(constructor):
            yield from docstring_of(constructor)
        yield table(("attribute", "type", "meaning"), attributes_of(kind))
    for member, node in members.items():
        if not is_property(node) and f"{name}.{member}" not in NOT_FOR_CALLERS:
            yield f"#### `{name}.{member}`"
            if twin and member in twins and ast.get_docstring(node) == ast.get_docstring(twins[member]):
                yield from (signature(member, node), f"Like `{twin.__name__}.{member}`.")
            else:
                yield from describe_function(member, node)


def sentences_of(kind):
    return re.split(r"(?<=\.)\s+", " ".join(docstring_of(definition_of(kind), kind.__name__)))


def as_blocking(sentence):
    return re.sub(r"async (?=with|for)", "", " ".join(sentence.split())).replace("an `Async", "a `")


def members_of(kind):
    """The constructor and the public methods and properties, by name. Those of base classes come first."""
    members = {}
    for base in own_bases(kind):
        for node in definition_of(base).body:
            match node:
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                    members[name] = node
                case ast.Assign([ast.Name(name)], ast.Call(ast.Name("awaited"))):
                    twin = kind.__name__.removeprefix("Async")
                    members[name] = members_of(getattr(client, twin, None) or getattr(apps, twin))[name]
    first = ("put", "get", "get_many", "delete", "incr")
    names = sorted(members, key=lambda name: first.index(name) if name in first else len(first))
    return {name: members[name] for name in names if name == "__init__" or not name.startswith("_")}


def own_bases(kind):
    return [base for base in reversed(kind.__mro__) if base.__module__.startswith("kvstore.")]


def attributes_of(kind):
    members = members_of(kind)
    for base in own_bases(kind):
        body = definition_of(base).body
        texts = attribute_texts(body)
        for node in body:
            if isinstance(node, ast.AnnAssign) and not (name := node.target.id).startswith("_"):
                yield (
                    f"`{name}`",
                    f"`{ast.unparse(node.annotation)}`",
                    re.sub(r"(^| )- `", " `", prose(texts.get(name, ""))),
                )
    for name, text in attribute_texts(members["__init__"].body if "__init__" in members else []).items():
        if not name.startswith("_"):
            yield f"`{name}`", "", prose(text)
    for name, node in members.items():
        if is_property(node):
            yield f"`{name}`", f"`{ast.unparse(node.returns)}`", " ".join(docstring_of(node, name))


def describe_function(name, node):
    yield "\n".join(signature(name, each) for each in node.overloads or [node])
    yield from docstring_of(node, name)


def signature(name, node):
    decorators = " ".join(map(ast.unparse, node.decorator_list))
    returned = "" if node.name == "__init__" else f" -> {ast.unparse(node.returns)}"
    if "contextmanager" in decorators:
        returned = re.sub(r"(Async)?Iterator", r"\1ContextManager", returned, count=1)
    elif "stepwise" in decorators:
        returned = re.sub(r"Steps\[(.*)\]", r"\1", returned)
    elif isinstance(node, ast.AsyncFunctionDef):
        name = f"async {name}"
    *parts, last = parameters(node) or [""]
    lines = [f"    {name}("]
    for part in (*(f"{each}," for each in parts), f"{last}){returned}"):
        part = re.sub(r"[\w.]+", lambda word: PLAINER.get(word[0], word[0]), part)
        if len(lines[-1]) + len(part) >= WIDTH:
            lines.append(" " * 7)
        lines[-1] += part if lines[-1].endswith("(") else f" {part}"
    return "\n".join(lines)


def parameters(node):
    def shown(argument, default=None, stars=""):
        kind = argument.annotation and ast.unparse(argument.annotation)
        if argument.arg in USUAL_TYPES.get(kind, "").split():
            return f"{argument.arg}={ast.unparse(default)}" if default else stars + argument.arg
        text = stars + ast.unparse(argument)
        return f"{text} = {ast.unparse(default)}" if default else text

    given = node.args
    positional = [*given.posonlyargs, *given.args]
    parts = list(
        map(
            shown, positional, [None] * (len(positional) - len(given.defaults)) + given.defaults, strict=False
        )
    )
    if given.vararg or given.kwonlyargs:
        parts.append(shown(given.vararg, stars="*") if given.vararg else "*")
    parts += map(shown, given.kwonlyargs, given.kw_defaults, strict=False)
    if given.kwarg:
        parts.append(shown(given.kwarg, stars="**"))
    return [part.replace("'", '"') for part in parts if part not in ("self", "cls")]


def docstring_of(node, name=""):
    """The blocks of a docstring. Its examples are left out: they are fragments, which no test can run."""
    text = ast.get_docstring(node)
    assert text, f"{name} in line {node.lineno} has no docstring"
    for block in text.split("\n\n"):
        title, _, rest = block.partition("\n")
        if title in ("Args:", "Raises:"):
            items = [item.partition(": ") for item in re.split(r"^    (?=\S)", rest, flags=re.MULTILINE)[1:]]
            verb = "Raises " if title == "Raises:" else ""
            yield bullets(f"{verb}{codes(names.split(', '))}: {prose(text)}" for names, _, text in items)
        elif not block.startswith("    "):
            yield paragraph(prose(block))


def is_property(node):
    return any(ast.unparse(each).endswith("property") for each in node.decorator_list)


def is_awaited(kind, name):
    member = inspect.getattr_static(kind, name)
    code = getattr(member, "__code__", None)
    if code is None:
        return False
    is_declared = get_annotations(member, format=Format.STRING).get("return", "").startswith("Coroutine[")
    return is_declared or bool(code.co_flags & inspect.CO_COROUTINE)


def is_error(thing):
    return inspect.isclass(thing) and issubclass(thing, client.KvError)


def describe_errors(errors):
    def row_of(error):
        base = "Exception" if error is client.KvError else error.__mro__[1].__name__
        code = f"{error.http_status} `{error.code}`" if "code" in vars(error) else ""
        meaning = docstring_of(definition_of(error), error) if error.__doc__ else [f"{error.title}."]
        return f"`{error.__name__}`", f"`{base}`", code, " ".join(meaning)

    yield "## Errors"
    yield "`kvstore.client` exports a class for every [error of the API](errors.md)."
    ordered = sorted(errors, key=lambda error: [base.__name__ for base in reversed(error.__mro__)])
    yield table(("error", "is a", "over HTTP", "meaning"), map(row_of, ordered))


def describe_fixtures():
    rows = []
    for module in (plugin, async_plugin):
        for node in ast.parse(inspect.getsource(module)).body:
            if getattr(node, "decorator_list", None) and not node.name.startswith("_"):
                kind = re.sub(r"^(?:Async)?Iterator\[(.*)\]$", r"\1", ast.unparse(node.returns))
                rows.append((f"`{node.name}`", f"`{kind}`", " ".join(docstring_of(node, node.name))))
    yield "## Fixtures for pytest"
    yield "pytest finds them by itself. [Testing your program](../guides/pytest.md) shows their use."
    yield table(("fixture", "type", "is"), rows)
    yield "### `Cluster`"
    yield from describe_class("Cluster", Cluster)
