"""Users of an `ApiNode`, each with one role and one token."""

from kvstore.rules.access import tokens
from tests.support.api_node import ApiNode, Reply


def token_of(user: str) -> str:
    """The user's token, which is the same in every run."""
    return tokens.make(user, b"\x01", user.encode().ljust(20, b".")[:20])


def as_user(user: str) -> dict[str, str]:
    """The user's credentials as a request header, in the form that `ApiNode.ask` accepts."""
    return {"authorization": f"Bearer {token_of(user)}"}


def add_user(node: ApiNode, user: str, *grants: str, by: str = "") -> None:
    token = token_of(user)
    who = as_user(by) if by else {}
    role = settled(node, node.ask_json("PUT", f"/v1/roles/{user}", {"grants": grants}, **who))
    assert role.status == 200, role.body
    hashes = {tokens.id_of(token): tokens.hash_of(token)}
    made = settled(
        node, node.ask_json("PUT", f"/v1/users/{user}", {"roles": [user], "tokens": hashes}, **who)
    )
    assert made.status == 200, made.body


def set_mode(node: ApiNode, mode: str, by: str = "root") -> None:
    reply = settled(node, node.ask_json("PUT", "/v1/auth", {"mode": mode}, **as_user(by)))
    assert reply.status == 200, reply.body


def settled(node: ApiNode, reply: Reply) -> Reply:
    """Return the reply after waiting as long as a read of the meta shard may take."""
    if not reply.is_there:
        node.runtime.run(0.2)
    return reply


def secured(**users: str | list[str]) -> ApiNode:
    """A node with authentication on. `users` maps names to grants; `root` is the administrator."""
    node = ApiNode()
    add_user(node, "root", "admin")
    for name, grants in users.items():
        add_user(node, name, *([grants] if isinstance(grants, str) else grants))
    set_mode(node, "on")
    return node
