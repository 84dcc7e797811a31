"""All users, roles and tokens of a cluster, as one record. A rule that spans several of them, such as "at
least one administrator remains", can then be enforced by comparing a single revision."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from hmac import compare_digest
from itertools import count
from typing import Final

import msgspec
from msgspec.structs import replace

from kvstore.errors import AccessRefused, InvalidArgument, NotFound, TooLarge
from kvstore.rules.access.grants import ADMIN, Rights, parse_grant
from kvstore.rules.access.tokens import USER, hash_of, id_of, owner_of

OFF: Final = "off"
OBSERVE: Final = "observe"
ON: Final = "on"
MODES: Final = (OFF, OBSERVE, ON)

BYTES_MAX: Final = 512 * 1024
"""Size limit of the record, which every change rewrites. Enough for about 3,000 users with a token each."""
GRANTS_MAX: Final = 1000
REMOVED_MAX: Final = 1000
"""Beyond this many removed names, the record forgets them, and treats every new name as one of them."""
_ANY_NAME: Final = "*"
_NAME: Final = re.compile(USER, re.ASCII)
_HASH: Final = re.compile(r"[0-9a-f]{64}", re.ASCII)


class User(msgspec.Struct, frozen=True):
    roles: tuple[str, ...] = ()
    tokens: dict[str, str] = {}
    """The SHA-256 of each token, by token id. A user without tokens can authenticate by certificate."""


class Mirrored(msgspec.Struct, frozen=True):
    """Lists the users, roles and tokens that a standby has only because it copied them from its source.
    `mark` identifies the state of the source from which they were copied."""

    mark: bytes = b""
    users: frozenset[str] = frozenset()
    roles: frozenset[str] = frozenset()
    tokens: frozenset[str] = frozenset()
    source_mode: str = OFF
    own_mode: str | None = None
    """The mode of authentication that the standby's own administrator has set. None in a record that
    was stored without it."""
    certificates: frozenset[str] | msgspec.UnsetType = msgspec.UNSET
    """The names whose entry in `Directory.certificates` is the source's."""


class Directory(msgspec.Struct, frozen=True):
    mode: str = OFF
    users: dict[str, User] = {}
    roles: dict[str, tuple[str, ...]] = {}
    """The grants of each role, as text."""
    mirrored: Mirrored | msgspec.UnsetType = msgspec.UNSET
    created_ms: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """When tokens were made, as Unix time, by their ids. Those made below feature level 9 are missing."""
    makers: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """The user that made each token, by the token's id. Known from feature level 10, with authentication."""
    certificates: dict[str, tuple[str, ...]] | msgspec.UnsetType = msgspec.UNSET
    """The SHA-256 of the only certificates that a name accepts. A removal leaves an empty entry, because a
    certificate has only the name, and would work again for the next user of that name."""

    def __post_init__(self) -> None:
        if self.mode not in MODES:
            raise ValueError(f"mode must be one of {', '.join(MODES)}")

    # ---- queries ---------------------------------------------------------------------------------

    def user_of(self, token: str) -> str | None:
        """The user that this token authenticates, or None if the token is unknown."""
        token_id = id_of(token) or ""
        user = self.users.get(owner_of(token_id))
        stored = None if user is None else user.tokens.get(token_id)
        # Only the comparison of the hashes needs constant time: the token's id is not a secret.
        return owner_of(token_id) if stored is not None and compare_digest(stored, hash_of(token)) else None

    def accepts(self, name: str, fingerprint: str) -> bool:
        """Whether a certificate with this common name and this SHA-256 authenticates a user."""
        admitted = self.certificates_of(name)
        return name in self.users and (admitted is None or fingerprint in admitted)

    def certificates_of(self, name: str) -> tuple[str, ...] | None:
        """The certificates that a present or future user accepts. None means all that have its name."""
        known = self.certificates or {}
        return known.get(name, None if name in self.users else known.get(_ANY_NAME))

    def user(self, name: str) -> User:
        if name not in self.users:
            raise NotFound(f"there is no user {name!r:.80}")
        return self.users[name]

    def grants_of(self, role: str) -> tuple[str, ...]:
        if role not in self.roles:
            raise NotFound(f"there is no role {role!r:.80}")
        return self.roles[role]

    def holders_of(self, role: str) -> list[str]:
        return sorted(name for name, user in self.users.items() if role in user.roles)

    def rights_of(self, user: str) -> Rights:
        return Rights(map(parse_grant, self.grants_of_user(user)))

    def grants_of_user(self, user: str) -> list[str]:
        return [text for role in self.user(user).roles for text in self.roles.get(role, ())]

    def admins(self) -> list[str]:
        """The users that have the grant `admin` and at least one token."""
        roles = {name for name, grants in self.roles.items() if ADMIN in grants}
        return sorted(name for name, user in self.users.items() if user.tokens and roles & set(user.roles))

    def dates(self) -> dict[str, int]:
        return self.created_ms if isinstance(self.created_ms, dict) else {}

    def token_ids(self) -> set[str]:
        return {token_id for user in self.users.values() for token_id in user.tokens}

    # ---- changes ---------------------------------------------------------------------------------

    def with_dates(self, created_ms: Mapping[str, int]) -> Directory:
        """Replace the times of the tokens. Those of tokens that do not exist are dropped."""
        kept = {token_id: created_ms[token_id] for token_id in created_ms.keys() & self.token_ids()}
        return self._checked(replace(self, created_ms=kept or msgspec.UNSET))

    def with_makers(self, makers: Mapping[str, str]) -> Directory:
        """Add the makers of tokens that have none yet. Those of tokens that do not exist are dropped."""
        known = {**makers, **(self.makers or {})}
        kept = {token_id: known[token_id] for token_id in known.keys() & self.token_ids()}
        return self._checked(replace(self, makers=kept or msgspec.UNSET))

    def with_certificates(self, name: str, fingerprints: Iterable[str]) -> Directory:
        """Let a user accept only the certificates with these SHA-256."""
        self.user(name)
        admitted = tuple(dict.fromkeys(fingerprints))
        if not all(map(_HASH.fullmatch, admitted)):
            raise InvalidArgument("a certificate must be given by its SHA-256, as 64 hexadecimal digits")
        return self._checked(self._admitting_own(name, admitted))

    def with_mode(self, mode: str) -> Directory:
        if mode not in MODES:
            raise InvalidArgument(f"mode must be one of {', '.join(MODES)}, got {mode!r:.80}")
        changed = replace(self, mode=mode)
        if isinstance(self.mirrored, Mirrored):
            changed = replace(changed, mirrored=replace(self.mirrored, own_mode=mode))
        return self._checked(changed)

    def with_own_mode(self, mode: str) -> Directory:
        """Set the mode of authentication that a standby's own administrator has chosen. The mode in force is
        the stricter of this mode and the source's mode."""
        return replace(self.with_mode(mode), mode=_stricter(mode, self._last_mirrored().source_mode))

    def with_user(self, name: str, roles: Iterable[str], tokens: Mapping[str, str]) -> Directory:
        """Create a user or replace its roles, and add the tokens."""
        check_name(name, "a user")
        roles = tuple(dict.fromkeys(roles))
        for role in roles:
            if role not in self.roles:
                raise NotFound(f"there is no role {role!r:.80}; roles: {_listed(self.roles)}")
        user = self.users.get(name, User())
        own = self._admitting({name: self.certificates_of(name)})
        return own._with(name, User(roles, user.tokens | _checked_tokens(name, tokens)))

    def with_token(self, name: str, tokens: Mapping[str, str]) -> Directory:
        user = self.user(name)
        return self._with(name, User(user.roles, user.tokens | _checked_tokens(name, tokens)))

    def without_token(self, name: str, token_id: str) -> Directory:
        user = self.user(name)
        if token_id not in user.tokens:
            raise NotFound(f"{name} has no token {token_id!r:.80}; tokens: {_listed(user.tokens)}")
        left = {each: hashed for each, hashed in user.tokens.items() if each != token_id}
        return self._with(name, User(user.roles, left))

    def without_user(self, name: str, *, is_remembered: bool = True) -> Directory:
        """With `is_remembered`, the name's certificates stay refused if it is added again."""
        self.user(name)
        users = {each: self.users[each] for each in self.users if each != name}
        left = replace(self._admitting_own(name, ()) if is_remembered else self, users=users)
        known = left.certificates or {}
        if len(known.keys() - users.keys()) > REMOVED_MAX:
            kept = {each: known[each] for each in known.keys() & users.keys()}
            left = replace(left, certificates=kept | {_ANY_NAME: ()})
        return self._checked(left)

    def with_role(self, name: str, grants: Iterable[object]) -> Directory:
        check_name(name, "a role")
        texts = tuple(
            dict.fromkeys(str(parse_grant(each, f"$.grants[{at}]")) for at, each in enumerate(grants))
        )
        if len(texts) > GRANTS_MAX:
            raise TooLarge(f"a role has at most {GRANTS_MAX} grants", limit="grants_max", max=GRANTS_MAX)
        return self._checked(replace(self, roles=self.roles | {name: texts}))

    def without_role(self, name: str) -> Directory:
        self.grants_of(name)
        if users := self.holders_of(name):
            raise AccessRefused(
                f"role {name} is held by {', '.join(users[:10])}: give them other roles first"
            )
        return replace(self, roles={each: self.roles[each] for each in self.roles if each != name})

    def with_admin(self, name: str, tokens: Mapping[str, str]) -> Directory:
        """Give a user the role `admin` and the tokens. The user and the role are created if necessary."""
        roles = self.users.get(name, User()).roles
        grants = self.roles.get(ADMIN, ())
        return self.with_role(ADMIN, dict.fromkeys((*grants, ADMIN))).with_user(name, (*roles, ADMIN), tokens)

    def merged(self, source: Directory) -> Directory:
        """Add the users, roles and tokens of a backup, and take the stricter of the two modes.

        No user may get other rights than it had. So if both sides have a role of the same name with different
        grants, this side's role is renamed. If both sides restrict a name's certificates, this side decides.

        Raises: AccessRefused, if both sides have a user of the same name with different rights. Dropping one
        side's tokens would not be enough: the user may also have a certificate, which holds only the name,
        and no record tells whether it has."""
        own = self._beside(source)
        users = source.users | {
            name: User(user.roles, source.users.get(name, user).tokens | user.tokens)
            for name, user in own.users.items()
        }
        merged = Directory(_stricter(self.mode, source.mode), users, source.roles | own.roles)
        names = {*users, *(source.certificates or ()), *(self.certificates or ())}
        for side in (source, self):
            merged = merged._admitting({name: side.certificates_of(name) for name in names})
        merged = self._checked(merged).with_dates(source.dates() | self.dates())
        return merged.with_makers((source.makers or {}) | (self.makers or {}))

    def following(self, source: Directory, mark: bytes) -> Directory:
        """Return a standby's directory, updated to the newer state `source` of the mirrored cluster. The
        users, roles and tokens that were copied earlier are replaced, and those created on the standby itself
        stay. The stricter of the two modes of authentication applies. Collisions end as in `merged`.
        A token that a mirrored user was given on the standby stays while the user's rights are the same."""
        if self.has_followed(mark):
            return self
        own = self.without_mirrored()._beside(source)
        # The source's removal of a user also ends the certificates that the standby has admitted for it.
        removed = self._last_mirrored().users - source.users.keys()
        own = own._admitting(dict.fromkeys(removed.intersection(own.certificates or ()), ()))
        after = own.merged(source)
        mirrored = Mirrored(
            mark,
            frozenset(source.users.keys() - own.users.keys()),
            frozenset(source.roles.keys() - own.roles.keys()),
            frozenset(source.token_ids() - own.token_ids()),
            source.mode,
            own.mode,
            frozenset(after.certificates or ()).difference(own.certificates or ()) or msgspec.UNSET,
        )
        after = replace(after, mirrored=mirrored)
        for name, added in self._added_to_mirrored().items():
            if name in after.users and _are_same(self.grants_of_user(name), after.grants_of_user(name)):
                after = after.with_token(name, added | after.users[name].tokens)
        return after.with_dates(self.dates() | after.dates()).with_makers(self.makers or {})

    def _added_to_mirrored(self) -> dict[str, dict[str, str]]:
        """The tokens that mirrored users were given on the standby, by user."""
        old = self._last_mirrored()
        added = {
            name: {each: hashed for each, hashed in self.users[name].tokens.items() if each not in old.tokens}
            for name in self.users.keys() & old.users
        }
        return {name: tokens for name, tokens in added.items() if tokens}

    def without_mirrored(self) -> Directory:
        """What a standby would have without its source."""
        old = self._last_mirrored()
        users = {
            name: User(
                user.roles, {each: user.tokens[each] for each in user.tokens if each not in old.tokens}
            )
            for name, user in self.users.items()
            if name not in old.users
        }
        roles = {name: self.roles[name] for name in self.roles.keys() - old.roles}
        own = Directory(self.own_mode(), users, roles, created_ms=self.created_ms, makers=self.makers)
        known = self.certificates or {}
        return own._admitting({name: known[name] for name in known.keys() - (old.certificates or set())})

    def own_mode(self) -> str:
        """The mode that a standby would have without its source."""
        return self._last_mirrored().own_mode or self.mode

    def has_followed(self, mark: bytes) -> bool:
        return self._last_mirrored().mark >= mark

    def _last_mirrored(self) -> Mirrored:
        return self.mirrored if isinstance(self.mirrored, Mirrored) else Mirrored()

    def _beside(self, source: Directory) -> Directory:
        """This directory, with other names for the roles that differ in `source`. Raises: AccessRefused."""
        names: dict[str, str] = {}
        for name in sorted(self.roles.keys() & source.roles.keys()):
            if {*self.roles[name]} != {*source.roles[name]}:
                taken = {*self.roles, *source.roles, *names.values()}
                choices = (f"{name[:50]}.own{number if number > 1 else ''}" for number in count(1))
                names[name] = next(each for each in choices if each not in taken)
        own = replace(
            self,
            roles={names.get(name, name): grants for name, grants in self.roles.items()},
            users={
                name: User(tuple(names.get(role, role) for role in user.roles), user.tokens)
                for name, user in self.users.items()
            },
        )
        shared = sorted(own.users.keys() & source.users.keys())
        if differing := [name for name in shared if not own._has_same_rights(name, source)]:
            raise _collision(differing, source)
        return own

    def _has_same_rights(self, user: str, source: Directory) -> bool:
        # A standby's own user may hold a role of the source.
        roles = source.roles | self.roles
        ours = [grant for role in self.users[user].roles for grant in roles.get(role, ())]
        return _are_same(ours, source.grants_of_user(user))

    def _admitting_own(self, name: str, certificates: tuple[str, ...]) -> Directory:
        """Replace a name's certificates. A standby then no longer copies them from its source."""
        changed = self._admitting({name: certificates})
        if isinstance(self.mirrored, Mirrored) and self.mirrored.certificates:
            copied = self.mirrored.certificates - {name}
            return replace(changed, mirrored=replace(self.mirrored, certificates=copied or msgspec.UNSET))
        return changed

    def _admitting(self, certificates: Mapping[str, tuple[str, ...] | None]) -> Directory:
        """Replace the certificates of these names. None changes nothing."""
        given = {name: each for name, each in certificates.items() if each is not None}
        return replace(self, certificates=(self.certificates or {}) | given or msgspec.UNSET)

    def _with(self, name: str, user: User) -> Directory:
        return self._checked(replace(self, users=self.users | {name: user}))

    def _checked(self, changed: Directory) -> Directory:
        """Raises: AccessRefused, TooLarge."""
        if changed.mode == ON and not changed.admins():
            raise AccessRefused(
                "no user with a token would have the grant 'admin', so users and nodes could no longer be "
                "changed: create another administrator first"
            )
        size = len(encode(changed))
        if size > BYTES_MAX and size > len(encode(self)):
            raise TooLarge(
                f"users, roles and tokens together would take {size} bytes, the limit is {BYTES_MAX}",
                limit="access_bytes_max",
                max=BYTES_MAX,
                size=size,
            )
        return changed


def founded_with(admin_token_hash: str) -> Directory:
    """The first directory of a cluster, from the setting of that name."""
    if not admin_token_hash:
        return EMPTY
    token_id, _, hashed = admin_token_hash.partition(":")
    return EMPTY.with_admin(owner_of(token_id), {token_id: hashed}).with_mode(ON)


def lost_tokens(source: Directory, merged: Directory) -> list[str]:
    """A sentence that names the source's tokens that do not hold in `merged`, if there are any."""
    if lost := dict(_tokens_of(source) - _tokens_of(merged)):
        return [f"the source's tokens {_listed(lost)} do not hold, because their ids are taken here"]
    return []


def lost_in_standby(before: Directory, source: Directory, after: Directory) -> list[str]:
    """Like `lost_tokens`, and also for the tokens that mirrored users were given on the standby."""
    sentences = lost_tokens(source, after)
    added = {token for tokens in before._added_to_mirrored().values() for token in tokens.items()}
    if lost := dict(added - _tokens_of(after)):
        sentences.append(
            f"this cluster's tokens {_listed(lost)} no longer hold, because the source has changed "
            "or removed their users"
        )
    return sentences


def _collision(names: Sequence[str], source: Directory) -> AccessRefused:
    shown = [f"{name} ({_listed(source.grants_of_user(name)):.200})" for name in names[:10]]
    more = f" and {len(names) - len(shown)} more" if len(names) > len(shown) else ""
    return AccessRefused(
        f"the target's users have other grants in the source: {', '.join(shown)}{more}. In the target, give "
        "them those grants or remove them (`kvctl user rm`), and try again. Unless you remove it, a "
        "certificate for such a name gets the source's grants"
    )


def _are_same(grants: Collection[str], others: Collection[str]) -> bool:
    return {*grants} == {*others} or (ADMIN in grants and ADMIN in others)


def _tokens_of(directory: Directory) -> set[tuple[str, str]]:
    return {token for user in directory.users.values() for token in user.tokens.items()}


def check_name(name: str, what: str) -> None:
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"the name of {what} must be 1 to 64 letters, digits, '.', '_', '@' or '-' and begin with "
            f"a letter or digit, got {name!r:.80}"
        )


def _stricter(one: str, other: str) -> str:
    return max(one, other, key=MODES.index)


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "none"


def _checked_tokens(user: str, tokens: Mapping[str, str]) -> dict[str, str]:
    for token_id, hashed in tokens.items():
        if id_of(f"kv_{token_id}_{'0' * 32}") != token_id or owner_of(token_id) != user:
            raise InvalidArgument(
                f"the id of a token of {user} must be {user}. and 1 to 16 letters or digits"
            )
        if not _HASH.fullmatch(hashed):
            raise InvalidArgument(f"token {token_id} must be given by its SHA-256, as 64 hexadecimal digits")
    return dict(tokens)


encode = msgspec.json.Encoder(order="deterministic").encode
decode = msgspec.json.Decoder(Directory).decode
EMPTY: Final = Directory()
