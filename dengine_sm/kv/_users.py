"""The users of a server and their roles: one value, which the state machine keeps on all nodes.

Users have roles, roles have permissions, and calls need rights. These are also the users of etcd's
API: etcd clients and `dengine-sm user` change the same users.

The value is the CBOR array `[login, users, roles]`. If `login` is true, clients have to log in, and
if it is null, which only `auth disable` stores, they do not. If it is false, they have to only if a
user has a token: in data up to 0.14.0, which reads null as false, a token is the only sign that a
login was wanted.
"""

from __future__ import annotations

import functools
import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

import attrs

from dengine_sm._base.codec import decode, encode
from dengine_sm._base.text import inputs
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

NOT_LOGGED_IN = (
    "expected a token or a password; an operator who has neither can restart the node with a "
    "[server] root_token, and log in with that"
)
WOULD_LOCK_OUT = (
    "clients would have to log in, but nobody could do so with the role root; start the node with "
    "a [server] root_token, and log in with that. Nothing was changed"
)
UNUSABLE_PASSWORD = f"{'0' * 32}:{'0' * 64}"
"""A stored password that takes as long to check as a real one, and never matches."""
ROOT = "root"
"""The role that allows everything; it need not be added."""
READ, WRITE, READ_WRITE, CALL = range(4)
"""The kinds of permission. The first three have etcd's numbers, and `CALL` allows the operations of
a `Machine`.
"""


class Permission(NamedTuple):
    """Allows one kind of access to a range of keys; `key` and `end` are as in `Range`."""

    kind: int
    key: bytes
    end: bytes = b""


class Right(NamedTuple):
    """An access that a call needs, such as reading a range of keys."""

    kind: str
    """The kind of access. `read`, `write` and `call` need that permission for the range. `session`
    needs any permission to write or call. With `user` or `role`, the caller has to be the user, or
    have the role, that `key` names. `root` needs the role `root`.
    """
    key: bytes = b""
    end: bytes = b""
    lease: int = 0
    """The id of a lease, or 0. With a lease, the access is needed for the keys of that lease."""

    def __str__(self) -> str:
        """Return the right as error messages show it."""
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
    """The names of the user's roles, sorted."""
    password: str = ""
    """The salt and the hash of the password; empty if the user has no password."""
    tokens: tuple[str, ...] = ()
    """The hashes of the user's tokens, the newest first."""

    @property
    def has_credentials(self) -> bool:
        """Whether the user has a token, or a password that can match."""
        return bool(self.tokens) or self.password not in ("", UNUSABLE_PASSWORD)

    def without_role(self, name: str) -> User:
        """Return a copy of this user without the named role."""
        return attrs.evolve(self, roles=tuple(role for role in self.roles if role != name))


@attrs.frozen
class Users:
    """All users and roles."""

    is_enabled: bool = False
    """Whether clients have to log in."""
    users: Mapping[str, User] = attrs.field(factory=dict)
    roles: Mapping[str, tuple[Permission, ...]] = attrs.field(factory=dict)
    revision: int = 0
    """The number of changes to the users and roles so far."""
    was_disabled: bool = False
    """Whether `auth disable` has ended the need for a login, so that no token brings it back."""

    @classmethod
    def from_command(cls, data: bytes) -> Users:
        """Return the users of an encoded `SetUsers`; raise ValueError for other bytes."""
        command = decode_command(data)
        if not isinstance(command, SetUsers):
            raise ValueError(f"expected SetUsers, observed {type(command).__name__}")
        if not command.users:
            return cls(revision=command.revision)

        try:
            login, packed, roles = decode(command.users)
            users = {
                name: User(name, tuple(role_names), password, tuple(tokens))
                for name, role_names, password, tokens in packed
            }
            permissions = {
                name: tuple(Permission(*fields) for fields in held) for name, held in roles
            }
            is_enabled = _any_token(users) if login is False else bool(login)
        except (TypeError, ValueError):
            # Unreadable data turns logins on, without users, so only the `root_token` can log in.
            return cls(is_enabled=True, revision=command.revision)

        return cls(is_enabled, users, permissions, command.revision, was_disabled=login is None)

    def to_command(self) -> bytes:
        """Return the encoded `SetUsers` that stores these users and roles as the next revision."""
        users = [[*attrs.astuple(user)] for user in self.users.values()]
        login = None if self.was_disabled and not self.is_enabled else self.is_enabled
        packed = encode([login, users, [[*role] for role in self.roles.items()]])
        return encode_command(SetUsers(self.revision + 1, packed))

    def lock_out_root(self, *, with_certificates: bool = False) -> bool:
        """Tell whether clients have to log in, and no user can do so with the role `root`.

        `with_certificates` says that a client's certificate can stand in for a user's credentials.
        """
        return self.is_enabled and not any(
            ROOT in user.roles and (with_certificates or user.has_credentials)
            for user in self.users.values()
        )

    def login(self, user: User) -> Login:
        """Return a `Login` for a user, with the permissions of all of that user's roles."""
        return Login(
            user,
            tuple(permission for role in user.roles for permission in self.roles.get(role, ())),
        )

    def with_user(self, user: User) -> Users:
        """Return a copy in which a user is added or replaced."""
        return attrs.evolve(self, users=dict(sorted({**self.users, user.name: user}.items())))

    def without_user(self, name: str) -> Users:
        """Return a copy without the named user."""
        users = {user_name: user for user_name, user in self.users.items() if user_name != name}
        return attrs.evolve(self, users=users)

    def with_role(self, name: str, permissions: Iterable[Permission]) -> Users:
        """Return a copy in which a role is added or replaced."""
        sorted_permissions = tuple(sorted(permissions, key=lambda permission: permission.key))
        return attrs.evolve(
            self, roles=dict(sorted({**self.roles, name: sorted_permissions}.items()))
        )

    def with_named_roles(self, names: Iterable[str]) -> Users:
        """Return a copy that has a role for each name.

        A new role gets the permission that its name spells out, such as `read:PREFIX`.

        Raises:
            ValueError: the name of a new role does not spell out a permission.
        """
        users = self
        for name in names:
            if name != ROOT and name not in self.roles:
                users = users.with_role(name, [_permission_of(name)])
        return users

    def without_role(self, name: str) -> Users:
        """Return a copy without the named role, which is also taken from all users."""
        users = {user_name: user.without_role(name) for user_name, user in self.users.items()}
        roles = {
            role_name: permissions
            for role_name, permissions in self.roles.items()
            if role_name != name
        }
        return attrs.evolve(self, users=users, roles=roles)


def _any_token(users: Mapping[str, User]) -> bool:
    return any(user.tokens for user in users.values())


async def change_users(
    propose: Callable[[bytes], Awaitable[ApplyResult]], change: Callable[[Users], Users]
) -> Users:
    """Change the users that a state machine keeps, and return them.

    Args:
        propose: commits a command, on any node.
        change: is given the present users, and returns the wanted ones. It is called again if
            another client has changed the users first.

    Raises:
        UnsupportedError: the state machine keeps no users.
    """
    # An empty `SetUsers` is always refused, and the refusal carries the present users.
    result = await propose(encode_command(SetUsers()))
    while True:
        try:
            users = Users.from_command(result.value or b"")
        except ValueError:
            text = "this state machine keeps no users: log in with the root_token"
            raise UnsupportedError(text) from None

        changed = change(users)
        if changed == users:
            return changed

        result = await propose(changed.to_command())
        if result.succeeded:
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
    """The token that is derived from the password, if this login has checked a password. It is
    valid on all nodes until the password changes.
    """

    @functools.cached_property
    def _granted(self) -> Mapping[str, list[tuple[bytes, bytes | None]]]:
        """The granted key ranges for each kind of right, sorted, as `_span` returns them."""
        granted = {
            "user": [_span(self.user.name.encode())],
            "role": [_span(role.encode()) for role in sorted(self.user.roles)],
        }
        for kind, key, end in sorted(self.permissions, key=lambda permission: permission.key):
            for name in _KINDS[kind]:
                granted.setdefault(name, []).append(_span(key, end))
        return granted

    def may(self, right: Right) -> bool:
        """Tell whether the user has a right; several permissions may together cover its keys."""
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
    """Return a key range as its first key and its exclusive end, which is None if unbounded.

    The range includes at least `key`, even if `end` is empty or smaller.
    """
    return key, None if end == b"\0" else max(end, key + b"\0")


def rights_for(operation: Operation | Compare | CompareAndSwap) -> Iterable[Right]:
    """Return the rights that an operation needs; a transaction needs those of all its parts."""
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
        # Attaching a key needs the right to write the lease's other keys. Otherwise anyone could
        # attach a key that the owner of the lease may not write, and the owner could no longer
        # revoke the lease.
        rights.append(Right("write", lease=operation.lease))

    return rights


# Passwords and tokens


def token_of_password(password: str, salt: bytes) -> str:
    """Derive a token from a password with scrypt, which takes about a quarter of a second."""
    return hashlib.scrypt(password.encode(), salt=salt, n=1 << 14, r=8, p=5, dklen=32).hex()


def hash_password(password: str) -> str:
    """Return the stored form of a password: a salt, and the hash of the password's token."""
    salt = secrets.token_bytes(16)
    return f"{salt.hex()}:{hash_token(token_of_password(password, salt))}"


def check_password(password: str, stored: str) -> str | None:
    """Return the token of a password, or None if the password does not match the stored form."""
    salt, _, hashed = stored.partition(":")
    # The password is tried as given first, because a stored password may itself end with a line
    # break.
    for form in dict.fromkeys((password, inputs.one_line(password))):
        token = token_of_password(form, bytes.fromhex(salt))
        if hmac.compare_digest(hash_token(token), hashed):
            return token
    return None


def hash_token(token: str) -> str:
    """Return the stored form of a token. Nobody can guess a token, so a fast hash will do."""
    return digest(f"Bearer {token}")


@functools.lru_cache(256)  # cached, because every call to the server has this header
def digest(authorization: str) -> str:
    """Return the SHA-256 hash of the value of a request's header `authorization`."""
    return hashlib.sha256(authorization.encode()).hexdigest()
