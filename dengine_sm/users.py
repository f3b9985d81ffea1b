"""Who may use a server, and what: one value, which the state machine keeps on all nodes.

Users have roles, roles have permissions, and calls need rights. These are etcd's users: its clients
and `dengine-sm user` change the same ones.
"""

from __future__ import annotations

import functools
import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

import attrs

from dengine_sm._base import inputs
from dengine_sm._base.codec import decode, encode
from dengine_sm.contract import ApplyResult
from dengine_sm.errors import UnsupportedError
from dengine_sm.kv import (
    Compare,
    CompareAndSwap,
    Delete,
    Put,
    Range,
    SetUsers,
    Transaction,
    decode_command,
    encode_command,
)
from dengine_sm.kv._commands import Operation
from dengine_sm.kv._state import end_of_prefix

NOT_LOGGED_IN = "expected a token or a password"
UNUSABLE_PASSWORD = f"{'0' * 32}:{'0' * 64}"
"""A stored password that takes as long to check as a real one, and never matches."""
ROOT = "root"
"""The role that allows everything; it need not be added."""
READ, WRITE, READ_WRITE, CALL = range(4)
"""What a permission allows: the first three with etcd's numbers, and operations of a `Machine`."""


class Permission(NamedTuple):
    """Allows something for a range, given as in `Range`."""

    kind: int
    key: bytes
    end: bytes = b""


class Right(NamedTuple):
    """What a call needs, for a range."""

    kind: str
    """`read`, `write` or `call`; `session`: any permission to write or call; `user` or `role`: to
    be that user, or to have that role; `root`: that role."""
    key: bytes = b""
    end: bytes = b""
    lease: int = 0
    """If there is one, its keys are meant."""

    def __str__(self) -> str:
        """Return the right as messages have it."""
        if self.kind in (ROOT, "session"):
            return self.kind
        end = b"the end" if self.end == b"\0" else self.end
        text = self.key + b" to " + end if end else self.key
        return f"{self.kind}:{text.decode(errors='backslashreplace')}"


@attrs.frozen
class User:
    """A user."""

    name: str
    roles: tuple[str, ...] = ()
    """In order."""
    password: str = ""
    """Its salt and hash; empty if the user has no password."""
    tokens: tuple[str, ...] = ()
    """Hashes; the newest comes first."""

    def without_role(self, name: str) -> User:
        """Return the user without a role."""
        return attrs.evolve(self, roles=tuple(role for role in self.roles if role != name))


@attrs.frozen
class Users:
    """All users and roles."""

    is_enabled: bool = False
    """Whether clients have to log in."""
    users: Mapping[str, User] = attrs.field(factory=dict)
    roles: Mapping[str, tuple[Permission, ...]] = attrs.field(factory=dict)
    revision: int = 0
    """Counts the changes."""

    @classmethod
    def from_command(cls, data: bytes) -> Users:
        """Return the users of an encoded `SetUsers`; raise ValueError for other bytes."""
        command = decode_command(data)
        if not isinstance(command, SetUsers):
            raise ValueError(f"expected SetUsers, observed {type(command).__name__}")
        if not command.users:
            return cls(revision=command.revision)
        try:
            is_enabled, packed, roles = decode(command.users)
            users = {
                name: User(name, tuple(has), password, tuple(tokens))
                for name, has, password, tokens in packed
            }
            permissions = {name: tuple(Permission(*one) for one in held) for name, held in roles}
        except (TypeError, ValueError):  # nobody may log in but with the `root_token`
            is_enabled, users, permissions = True, {}, {}
        return cls(is_enabled, users, permissions, command.revision)

    def to_command(self) -> bytes:
        """Return the `SetUsers` that puts these in the place of those they were made of."""
        users = [[*attrs.astuple(user)] for user in self.users.values()]
        packed = encode([self.is_enabled, users, [[*role] for role in self.roles.items()]])
        return encode_command(SetUsers(self.revision + 1, packed))

    def login(self, user: User) -> Login:
        """Return a user with the permissions of the roles."""
        return Login(user, tuple(one for role in user.roles for one in self.roles.get(role, ())))

    def with_user(self, user: User) -> Users:
        """Return these with a user added or replaced."""
        return attrs.evolve(self, users=dict(sorted({**self.users, user.name: user}.items())))

    def without_user(self, name: str) -> Users:
        """Return these without a user."""
        users = {one: user for one, user in self.users.items() if one != name}
        return attrs.evolve(self, users=users)

    def with_role(self, name: str, permissions: Iterable[Permission]) -> Users:
        """Return these with a role added or replaced."""
        sorted_permissions = tuple(sorted(permissions, key=lambda one: one.key))
        return attrs.evolve(
            self, roles=dict(sorted({**self.roles, name: sorted_permissions}.items()))
        )

    def with_named_roles(self, names: Iterable[str]) -> Users:
        """Return these with roles of such names, which say what new ones allow.

        Raises:
            ValueError: a name says nothing.
        """
        users = self
        for name in names:
            if name != ROOT and name not in self.roles:
                users = users.with_role(name, [_permission_of(name)])
        return users

    def without_role(self, name: str) -> Users:
        """Return these without a role; it is taken from all users, too."""
        users = {one: user.without_role(name) for one, user in self.users.items()}
        roles = {one: permissions for one, permissions in self.roles.items() if one != name}
        return attrs.evolve(self, users=users, roles=roles)


async def change_users(
    propose: Callable[[bytes], Awaitable[ApplyResult]], change: Callable[[Users], Users]
) -> Users:
    """Change the users that a state machine keeps, and return them.

    Args:
        propose: commits a command, on any node.
        change: returns other users, or the same ones; called again if others changed them first.

    Raises:
        UnsupportedError: the state machine keeps no users.
    """
    result = await propose(encode_command(SetUsers()))  # always refused, with the present users
    while True:
        try:
            users = Users.from_command(result.value or b"")
        except ValueError:
            text = "this state machine keeps no users: log in with the root_token"
            raise UnsupportedError(text) from None
        changed = change(users)
        if changed == users or (result := await propose(changed.to_command())).succeeded:
            return changed


# Permissions


def _permission_of(role: str) -> Permission:
    kind, colon, text = role.partition(":")
    kinds = {"read": READ, "write": READ_WRITE, "call": CALL}
    if not colon or kind not in kinds:
        raise ValueError(f"expected root, read:PREFIX, write:PREFIX or call:NAME, not {role!r}")
    key = text.encode("utf-8", "surrogateescape")
    end = b"" if key and kind == "call" else end_of_prefix(key)
    return Permission(kinds[kind], key, end)


_KINDS = {READ: ("read",), WRITE: ("write",), READ_WRITE: ("read", "write"), CALL: ("call",)}


@attrs.frozen
class Login:
    """An authenticated user, and the permissions that its roles grant."""

    user: User
    permissions: tuple[Permission, ...]
    token: str = attrs.field(default="", eq=False, repr=False)
    """Of the password, if that was checked here: valid on all nodes until the password changes."""

    @functools.cached_property
    def _granted(self) -> Mapping[str, list[tuple[bytes, bytes | None]]]:
        """Ranges by kind, in order, each up to a key; None: to the end."""
        granted = {
            "user": [_span(self.user.name.encode())],
            "role": [_span(role.encode()) for role in sorted(self.user.roles)],
        }
        for kind, key, end in sorted(self.permissions, key=lambda one: one.key):
            for name in _KINDS[kind]:
                granted.setdefault(name, []).append(_span(key, end))
        return granted

    def may(self, right: Right) -> bool:
        """Tell whether the permissions together cover a right."""
        if ROOT in self.user.roles:
            return True
        if right.kind == "session":
            return "write" in self._granted or "call" in self._granted
        start, stop = _span(right.key, right.end)
        for low, high in self._granted.get(right.kind, ()):
            if low > start:
                break
            if high is None or (stop is not None and stop <= high):
                return True
            start = max(start, high)
        return False


def _span(key: bytes, end: bytes = b"") -> tuple[bytes, bytes | None]:
    """Return a range as it is compared; it has its first key at least."""
    return key, None if end == b"\0" else max(end, key + b"\0")


def rights_for(operation: Operation | Compare | CompareAndSwap) -> Iterable[Right]:
    """Return what an operation needs; a transaction needs it for all that it may do."""
    match operation:
        case Transaction(compares, success, failure):
            parts = (*compares, *success, *failure)
            return [right for part in parts for right in rights_for(part)]
        case Range(key, end) | Compare(key, end=end):
            return [Right("read", key, end)]
        case CompareAndSwap(key):
            return [Right("write", key), Right("read", key)]
    end = operation.end if isinstance(operation, Delete) else b""
    kinds = ("write", "read") if operation.returns_previous else ("write",)
    rights = [Right(kind, operation.key, end) for kind in kinds]
    if isinstance(operation, Put) and operation.lease:
        # Otherwise the owner of the lease could no longer revoke it.
        rights.append(Right("write", lease=operation.lease))
    return rights


# Passwords and tokens


def token_of_password(password: str, salt: bytes) -> str:
    """Return a token that only this password gives; takes a quarter of a second."""
    return hashlib.scrypt(password.encode(), salt=salt, n=1 << 14, r=8, p=5, dklen=32).hex()


def hash_password(password: str) -> str:
    """Return what is kept of a password: a salt, and the hash of its token."""
    salt = secrets.token_bytes(16)
    return f"{salt.hex()}:{hash_token(token_of_password(password, salt))}"


def check_password(password: str, stored: str) -> str | None:
    """Return the token of a password, or None if it is not the one of which that is kept."""
    salt, _, hashed = stored.partition(":")
    # As given first: a stored password may itself end with a line break.
    for form in dict.fromkeys((password, inputs.one_line(password))):
        token = token_of_password(form, bytes.fromhex(salt))
        if hmac.compare_digest(hash_token(token), hashed):
            return token
    return None


def hash_token(token: str) -> str:
    """Return what is kept of a token. Nobody can guess one, so a fast hash will do."""
    return digest(f"Bearer {token}")


@functools.lru_cache(256)  # every call has one
def digest(authorization: str) -> str:
    """Return the hash of a header `authorization`."""
    return hashlib.sha256(authorization.encode()).hexdigest()
