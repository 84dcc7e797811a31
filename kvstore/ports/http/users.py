"""Users, roles, and whether requests need a name. What they allow is judged in `kvstore.access`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.access.directory import OFF, ON, Directory
from kvstore.access.tokens import owner_of
from kvstore.errors import InvalidArgument, NotFound
from kvstore.http.messages import Request
from kvstore.node.meta.audit import audit
from kvstore.ports.http.context import Context
from kvstore.wire import api
from kvstore.wire.access_bodies import AuthBody, RoleBody, TokensBody, UserBody, access_body


def _answer(context: Context, request: Request, show: Callable[[Directory], dict[str, Any]]) -> None:
    """Show what the meta shard has now."""

    async def read() -> None:
        context.access.check_level()
        await context.access.ask()
        context.respond_content(request, 200, show(context.access.directory), context.head(request))

    context.answer_by(request, read())


def _change(
    context: Context,
    request: Request,
    what: str,
    how: Callable[[Directory], Directory],
    show: Callable[[Directory], dict[str, Any]],
    **facts: Any,
) -> None:
    async def write() -> None:
        changed = await context.access.change(how, context.deadline(request))
        audit(what, request.caller.name, request.address, **facts)
        context.respond_content(request, 200, show(changed), context.head(request))

    context.answer_by(request, write())


def _named(encoded: str, what: str) -> str:
    return api.percent_decoded(encoded, what).decode("utf-8", "replace")


# ---- users ---------------------------------------------------------------------------------------


def _user_fields(name: str, directory: Directory) -> dict[str, Any]:
    user = directory.users.get(name)
    if user is None:
        raise NotFound(f"there is no user {name!r:.80}")
    return {"user": name, "roles": list(user.roles), "tokens": sorted(user.tokens)}


def users(context: Context, request: Request, query: api.Query) -> None:
    _answer(
        context,
        request,
        lambda held: {"users": [_user_fields(name, held) for name in sorted(held.users)]},
    )


def user_get(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the user")
    _answer(context, request, lambda held: _user_fields(name, held))


def user_put(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the user")
    body: UserBody = access_body(UserBody, request.headers, request.body)
    _change(
        context,
        request,
        "user set",
        lambda held: held.with_user(name, body.roles, body.tokens),
        lambda held: _user_fields(name, held),
        subject=name,
        roles=body.roles,
        tokens=sorted(body.tokens),
    )


def user_post(context: Context, request: Request, name: str, query: api.Query) -> None:
    """Further tokens."""
    name = _named(name, "the user")
    body: TokensBody = access_body(TokensBody, request.headers, request.body)
    _change(
        context,
        request,
        "token add",
        lambda held: held.with_token(name, body.tokens),
        lambda held: _user_fields(name, held),
        subject=name,
        tokens=sorted(body.tokens),
    )


def user_delete(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the user")
    token_id = api.text_of(query, "token")
    if token_id is None:
        _change(
            context,
            request,
            "user remove",
            lambda held: held.without_user(name) if name in held.users else held,
            lambda held: {"user": name, "deleted": True},
            subject=name,
        )
        return
    if owner_of(token_id) != name:
        raise InvalidArgument(f"the ids of {name}'s tokens begin with {name}.", parameter="token")
    _change(
        context,
        request,
        "token remove",
        lambda held: held.without_token(name, token_id),
        lambda held: _user_fields(name, held),
        subject=name,
        token=token_id,
    )


# ---- roles ---------------------------------------------------------------------------------------


def _role_fields(name: str, directory: Directory) -> dict[str, Any]:
    if name not in directory.roles:
        raise NotFound(f"there is no role {name!r:.80}")
    held_by = sorted(user for user, each in directory.users.items() if name in each.roles)
    return {"role": name, "grants": list(directory.roles[name]), "users": held_by}


def roles(context: Context, request: Request, query: api.Query) -> None:
    _answer(
        context,
        request,
        lambda held: {"roles": [_role_fields(name, held) for name in sorted(held.roles)]},
    )


def role_get(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the role")
    _answer(context, request, lambda held: _role_fields(name, held))


def role_put(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the role")
    body: RoleBody = access_body(RoleBody, request.headers, request.body)
    _change(
        context,
        request,
        "role set",
        lambda held: held.with_role(name, body.grants),
        lambda held: _role_fields(name, held),
        subject=name,
        grants=body.grants,
    )


def role_delete(context: Context, request: Request, name: str, query: api.Query) -> None:
    name = _named(name, "the role")
    _change(
        context,
        request,
        "role remove",
        lambda held: held.without_role(name) if name in held.roles else held,
        lambda held: {"role": name, "deleted": True},
        subject=name,
    )


# ---- whether requests need a name ----------------------------------------------------------------


def _auth_fields(context: Context, directory: Directory) -> dict[str, Any]:
    """With what this node has refused, or would have."""
    return {
        "mode": directory.mode,
        "admins": directory.admins(),
        "node": context.view.me,
        "refused": context.access.refusals.rows(),
    }


def auth(context: Context, request: Request, query: api.Query) -> None:
    _answer(context, request, lambda held: _auth_fields(context, held))


def auth_put(context: Context, request: Request, query: api.Query) -> None:
    body: AuthBody = access_body(AuthBody, request.headers, request.body)
    is_made = False

    def how(held: Directory) -> Directory:
        nonlocal is_made
        is_made = body.admin is not None and body.mode != OFF and not held.admins()
        if is_made and body.admin is not None:
            held = held.with_admin(body.admin.name, body.admin.tokens)
        return held.with_mode(body.mode)

    if body.mode == ON:
        context.access.check_level()
        context.access.check_peers()
    _change(
        context,
        request,
        "auth set",
        how,
        lambda held: _auth_fields(context, held) | {"admin_made": is_made},
        mode=body.mode,
    )
