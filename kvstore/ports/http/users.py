"""The routes of users, roles and the authentication mode.

An audit line gets the ids of tokens only after a success, because a refused id may be the token itself.
"""

from typing import Annotated, Final, TypedDict

import msgspec
from msgspec import Meta

from kvstore.base.encoding import api
from kvstore.ports.http.exchange import Exchange
from kvstore.ports.http.routes import ANY_USER, Parameter, Routes
from kvstore.rules.access.directory import MODES
from kvstore.rules.access.tokens import without_tokens
from kvstore.service.cluster.users import Auth, OwnGrants, Role, User

type Tokens = Annotated[
    dict[str, str], Meta(description="The SHA-256 of each token in hexadecimal, by token id.")
]


class NewAdmin(msgspec.Struct, forbid_unknown_fields=True):
    """A user to create if the cluster has no administrator."""

    name: str
    tokens: Tokens


class SetAuth(msgspec.Struct, forbid_unknown_fields=True):
    mode: Annotated[str, Meta(extra_json_schema={"enum": list(MODES)})]
    admin: NewAdmin | None = None


class SetUser(msgspec.Struct, forbid_unknown_fields=True):
    """The roles replace the user's roles. The tokens are added to its tokens."""

    roles: list[str]
    tokens: Tokens = {}


class AddTokens(msgspec.Struct, forbid_unknown_fields=True):
    tokens: Tokens


class SetCertificates(msgspec.Struct, forbid_unknown_fields=True):
    certificates: Annotated[list[str], Meta(description="The SHA-256 of each in DER, in hexadecimal.")]


class SetRole(msgspec.Struct, forbid_unknown_fields=True):
    grants: list[str]


class Users(TypedDict):
    users: list[User]


class Roles(TypedDict):
    roles: list[Role]


class AccessGone(TypedDict, total=False):
    """The result of a removal: `deleted` with `user` or `role`. If a token was removed, the user's fields
    instead."""

    user: str
    role: str
    deleted: bool
    roles: list[str]
    tokens: list[str]
    created_ms: dict[str, int]
    makers: dict[str, str]
    certificates: list[str]


_USER: Final = "/v1/users/{name}"
_ROLE: Final = "/v1/roles/{name}"
_ERRORS: Final = (501, 503, 504)

routes = Routes()


@routes.add("GET", "/v1/auth", answers={200: ("", Auth)}, errors=_ERRORS)
async def auth(exchange: Exchange) -> None:
    """Show the authentication mode, the administrators, and the requests that this node has refused."""
    exchange.reply(await exchange.service.accounts.auth(exchange))


@routes.add(
    "PUT", "/v1/auth", body=SetAuth, answers={200: ("", Auth)}, errors=(409, 415, *_ERRORS), audit="auth set"
)
async def auth_put(exchange: Exchange) -> None:
    """Set the authentication mode: on, off, or observe, which only reports what `on` would refuse."""
    body = exchange.body(SetAuth, 'an object with "mode": "off", "observe" or "on"')
    first_admin = None if body.admin is None else (body.admin.name, body.admin.tokens)
    exchange.act.note(mode=body.mode)
    exchange.reply(await exchange.service.accounts.set_mode(exchange, body.mode, first_admin))


@routes.add("GET", "/v1/auth/self", grant=ANY_USER, answers={200: ("", OwnGrants)}, errors=(503,))
def own_grants(exchange: Exchange) -> None:
    """Show the caller's own name and grants."""
    exchange.reply(exchange.service.accounts.own_grants(exchange))


@routes.add("GET", "/v1/users", answers={200: ("", Users)}, errors=_ERRORS)
async def users(exchange: Exchange) -> None:
    """List all users."""
    exchange.reply(Users(users=await exchange.service.accounts.users(exchange)))


@routes.add("GET", _USER, answers={200: ("", User)}, errors=(404, *_ERRORS))
async def user(exchange: Exchange, name: str) -> None:
    """Show a user's roles and the ids of its tokens."""
    exchange.reply(await exchange.service.accounts.user(exchange, api.path_text(name, "the user")))


@routes.add(
    "PUT",
    _USER,
    headers=("If-None-Match",),
    body=SetUser,
    answers={200: ("", User)},
    errors=(404, 409, 412, 413, 415, *_ERRORS),
    audit="user set",
)
async def user_put(exchange: Exchange, name: str) -> None:
    """Create a user, or replace its roles. All nodes enforce the change within a second."""
    name = api.path_text(name, "the user")
    body = exchange.body(SetUser, 'an object with "roles", a list of names, and maybe "tokens"')
    headers, accounts = exchange.request.headers, exchange.service.accounts
    if if_absent := "If-None-Match" in headers:
        api.require_absent(api.all_lines(headers, "If-None-Match"))
    exchange.reply(await accounts.put_user(exchange, name, body.roles, body.tokens, if_absent=if_absent))
    exchange.act.note(roles=body.roles, tokens=sorted(body.tokens))


@routes.add(
    "POST",
    _USER,
    body=AddTokens,
    answers={200: ("", User)},
    errors=(404, 413, 415, *_ERRORS),
    audit="token add",
)
async def user_tokens(exchange: Exchange, name: str) -> None:
    """Add tokens to a user. The client generates the tokens, and sends only their SHA-256."""
    name = api.path_text(name, "the user")
    body = exchange.body(AddTokens, 'an object with "tokens", SHA-256 by id')
    exchange.reply(await exchange.service.accounts.add_tokens(exchange, name, body.tokens))
    exchange.act.note(tokens=sorted(body.tokens))


@routes.add(
    "PUT",
    f"{_USER}/certificates",
    body=SetCertificates,
    answers={200: ("", User)},
    errors=(404, 413, 415, *_ERRORS),
    audit="user admit",
)
async def user_certificates(exchange: Exchange, name: str) -> None:
    """Let a user accept only these client certificates. A name that is added again needs this."""
    name = api.path_text(name, "the user")
    body = exchange.body(SetCertificates, 'an object with "certificates", a list of SHA-256')
    exchange.reply(await exchange.service.accounts.admit(exchange, name, body.certificates))
    exchange.act.note(certificates=body.certificates)


@routes.add(
    "DELETE",
    _USER,
    parameters=(Parameter("token", "string", "Remove only the token with this id."),),
    answers={200: ("", AccessGone)},
    errors=(404, 409, *_ERRORS),
    audit="user remove",
)
async def user_delete(exchange: Exchange, name: str) -> None:
    """Remove a user, or one of its tokens. The last administrator cannot be removed."""
    name, token_id = api.path_text(name, "the user"), api.text_of(exchange.query, "token")
    if token_id is None:
        await exchange.service.accounts.remove_user(exchange, name)
        exchange.reply(AccessGone(user=name, deleted=True))
    else:
        exchange.act.action = "token remove"
        exchange.reply(await exchange.service.accounts.remove_token(exchange, name, token_id))
        exchange.act.note(token=token_id)


@routes.add("GET", "/v1/roles", answers={200: ("", Roles)}, errors=_ERRORS)
async def roles(exchange: Exchange) -> None:
    """List all roles."""
    exchange.reply(Roles(roles=await exchange.service.accounts.roles(exchange)))


@routes.add("GET", _ROLE, answers={200: ("", Role)}, errors=(404, *_ERRORS))
async def role(exchange: Exchange, name: str) -> None:
    """Show a role's grants and the users that have the role."""
    exchange.reply(await exchange.service.accounts.role(exchange, api.path_text(name, "the role")))


@routes.add(
    "PUT", _ROLE, body=SetRole, answers={200: ("", Role)}, errors=(409, 413, 415, *_ERRORS), audit="role set"
)
async def role_put(exchange: Exchange, name: str) -> None:
    """Create a role, or replace its grants."""
    name = api.path_text(name, "the role")
    body = exchange.body(SetRole, 'an object with "grants", a list like ["read app/", "write app/"]')
    exchange.act.note(grants=[without_tokens(each) for each in body.grants])
    exchange.reply(await exchange.service.accounts.put_role(exchange, name, body.grants))


@routes.add("DELETE", _ROLE, answers={200: ("", AccessGone)}, errors=(409, *_ERRORS), audit="role remove")
async def role_delete(exchange: Exchange, name: str) -> None:
    """Remove a role that no user has."""
    name = api.path_text(name, "the role")
    await exchange.service.accounts.remove_role(exchange, name)
    exchange.reply(AccessGone(role=name, deleted=True))
