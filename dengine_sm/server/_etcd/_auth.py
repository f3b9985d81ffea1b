"""etcd's service Auth: it changes the users and roles that all nodes know."""

# ruff: noqa: N802 - the names are those of the calls

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import attrs

from dengine_sm._rpc import RpcError, Status
from dengine_sm._rpc.etcd import pb
from dengine_sm.kv._users import (
    CALL,
    READ_WRITE,
    ROOT,
    Permission,
    User,
    Users,
    change_users,
    hash_password,
)
from dengine_sm.server._etcd._errors import error
from dengine_sm.server._etcd._store import Store


class Logins(Protocol):
    """The checks of logins that the service Auth needs from the server's `Access`."""

    def needs_login(self) -> bool:
        """Tell whether clients have to log in."""
        ...

    def log_in(self, authorization: str) -> Awaitable[Any]:
        """Check the value of an `authorization` header, and return the user's login."""
        ...

    def refuse_lockout(self, changed: Users) -> None:
        """Raise `RpcError` if a change of the users would take away the last login as root."""
        ...


class Auth:
    """Answers the calls of etcd's service Auth, which manage users and roles."""

    _store: Store
    _logins: Logins

    async def _change(self, response: Any, change: Callable[[Users], Users]) -> Any:
        def checked(users: Users) -> Users:
            changed = change(users)
            if users.is_enabled:  # as in etcd, `auth enable` takes a root without a password
                self._logins.refuse_lockout(changed)
            return changed

        await change_users(self._store.commands.propose, checked)
        return await self._answer(response)

    async def _answer(self, response: Any, **fields: Any) -> Any:
        return response(header=await self._store.header_now(), **fields)

    async def _users(self) -> Users:
        return await change_users(self._store.commands.propose, lambda users: users)

    # Logging in

    async def AuthEnable(self, _: Any) -> Any:
        """Require clients to log in from now on."""

        def change(users: Users) -> Users:
            root = users.users.get("root")
            if root is None:
                raise error(Status.FAILED_PRECONDITION, "root user does not exist")
            if ROOT not in root.roles:
                raise error(Status.FAILED_PRECONDITION, "root user does not have root role")
            return attrs.evolve(users, is_enabled=True)

        return await self._change(pb.AuthEnableResponse, change)

    async def AuthDisable(self, _: Any) -> Any:
        """Let clients call without a login, unless their server has a `root_token`."""

        def change(users: Users) -> Users:
            if not users.is_enabled:
                return users
            return attrs.evolve(users, is_enabled=False, was_disabled=True)

        return await self._change(pb.AuthDisableResponse, change)

    async def AuthStatus(self, _: Any) -> Any:
        """Report whether clients have to log in, and the revision of the users and roles."""
        revision = (await self._users()).revision + 1
        enabled = self._logins.needs_login()
        return await self._answer(pb.AuthStatusResponse, enabled=enabled, authRevision=revision)

    async def Authenticate(self, request: Any) -> Any:
        """Check a password, and return a token that all nodes accept until the password changes."""
        if not self._logins.needs_login():
            raise error(Status.FAILED_PRECONDITION, "authentication is not enabled")

        credentials = f"{request.name}:{request.password}".encode()
        try:
            login = await self._logins.log_in(f"Basic {base64.b64encode(credentials).decode()}")
        except RpcError as exc:
            if exc.status is not Status.UNAUTHENTICATED:
                raise
            text = "authentication failed, invalid user ID or password"
            raise error(Status.INVALID_ARGUMENT, text) from exc

        return await self._answer(pb.AuthenticateResponse, token=f"Bearer {login.token}")

    # Users

    async def UserAdd(self, request: Any) -> Any:
        """Add a user."""
        password = ""
        if not request.options.no_password:
            password = await asyncio.to_thread(hash_password, request.password)

        def change(users: Users) -> Users:
            if not request.name:
                raise error(Status.INVALID_ARGUMENT, "user name is empty")
            if request.name in users.users:
                raise error(Status.FAILED_PRECONDITION, "user name already exists")
            return users.with_user(User(request.name, (), password))

        return await self._change(pb.AuthUserAddResponse, change)

    async def UserGet(self, request: Any) -> Any:
        """Return the roles of a user."""
        user = _user(await self._users(), request.name)
        return await self._answer(pb.AuthUserGetResponse, roles=user.roles)

    async def UserList(self, _: Any) -> Any:
        """Return the names of all users."""
        return await self._answer(pb.AuthUserListResponse, users=(await self._users()).users)

    async def UserDelete(self, request: Any) -> Any:
        """Delete a user."""

        def change(users: Users) -> Users:
            _keep_root(users, request.name)
            _user(users, request.name)
            return users.without_user(request.name)

        return await self._change(pb.AuthUserDeleteResponse, change)

    async def UserChangePassword(self, request: Any) -> Any:
        """Change a user's password. A user who has no password stays without a password."""
        password = await asyncio.to_thread(hash_password, request.password)

        def change(users: Users) -> Users:
            user = _user(users, request.name)
            return users.with_user(attrs.evolve(user, password=user.password and password))

        return await self._change(pb.AuthUserChangePasswordResponse, change)

    async def UserGrantRole(self, request: Any) -> Any:
        """Give a role to a user."""

        def change(users: Users) -> Users:
            user = _user(users, request.user)
            if request.role != ROOT:
                _permissions(users, request.role)
            roles = tuple(sorted({*user.roles, request.role}))
            return users.with_user(attrs.evolve(user, roles=roles))

        return await self._change(pb.AuthUserGrantRoleResponse, change)

    async def UserRevokeRole(self, request: Any) -> Any:
        """Take a role from a user."""

        def change(users: Users) -> Users:
            if request.role == ROOT:
                _keep_root(users, request.name)
            user = _user(users, request.name)
            if request.role not in user.roles:
                raise error(Status.FAILED_PRECONDITION, "role is not granted to the user")
            return users.with_user(user.without_role(request.role))

        return await self._change(pb.AuthUserRevokeRoleResponse, change)

    # Roles

    async def RoleAdd(self, request: Any) -> Any:
        """Add a role."""

        def change(users: Users) -> Users:
            if not request.name:
                raise error(Status.INVALID_ARGUMENT, "role name is empty")
            if request.name in users.roles:
                raise error(Status.FAILED_PRECONDITION, "role name already exists")
            return users.with_role(request.name, ())

        return await self._change(pb.AuthRoleAddResponse, change)

    async def RoleGet(self, request: Any) -> Any:
        """Return the permissions of a role."""
        granted = _permissions(await self._users(), request.role)
        if request.role == ROOT:
            granted = (Permission(READ_WRITE, b"", b"\0"),)
        permissions = [
            pb.Permission(permType=kind, key=key, range_end=end)
            for kind, key, end in granted
            if kind != CALL
        ]
        return await self._answer(pb.AuthRoleGetResponse, perm=permissions)

    async def RoleList(self, _: Any) -> Any:
        """Return the names of all roles."""
        return await self._answer(pb.AuthRoleListResponse, roles=(await self._users()).roles)

    async def RoleDelete(self, request: Any) -> Any:
        """Delete a role, and take it from all users."""

        def change(users: Users) -> Users:
            _keep_root(users, request.role)
            _permissions(users, request.role)
            return users.without_role(request.role)

        return await self._change(pb.AuthRoleDeleteResponse, change)

    async def RoleGrantPermission(self, request: Any) -> Any:
        """Give a role a permission for a range of keys."""
        requested = request.perm
        if not request.HasField("perm"):
            raise error(Status.INVALID_ARGUMENT, "permission not given")
        if not requested.key or (
            requested.range_end > b"\0" and requested.range_end <= requested.key
        ):
            raise error(Status.INVALID_ARGUMENT, "invalid auth management")

        def change(users: Users) -> Users:
            others = _others(users, request.name, requested.key, requested.range_end)
            new = Permission(requested.permType, requested.key, requested.range_end)
            return users.with_role(request.name, (*others, new))

        return await self._change(pb.AuthRoleGrantPermissionResponse, change)

    async def RoleRevokePermission(self, request: Any) -> Any:
        """Take a permission from a role."""

        def change(users: Users) -> Users:
            others = _others(users, request.role, request.key, request.range_end)
            if len(others) == len(users.roles[request.role]):
                raise error(Status.FAILED_PRECONDITION, "permission is not granted to the role")
            return users.with_role(request.role, others)

        return await self._change(pb.AuthRoleRevokePermissionResponse, change)


def _user(users: Users, name: str) -> User:
    if name not in users.users:
        raise error(Status.FAILED_PRECONDITION, "user name not found")
    return users.users[name]


def _permissions(users: Users, role: str) -> tuple[Permission, ...]:
    if role not in users.roles:
        raise error(Status.FAILED_PRECONDITION, "role name not found")
    return users.roles[role]


def _others(users: Users, role: str, key: bytes, end: bytes) -> list[Permission]:
    """Return a role's permissions, except those for exactly the range from `key` to `end`."""
    return [permission for permission in _permissions(users, role) if permission[1:] != (key, end)]


def _keep_root(users: Users, name: str) -> None:
    """Raise an error if `name` is `root` while authentication is enabled.

    Callers use this to keep the user `root`, the role `root`, and that user's grant of the role.
    """
    if users.is_enabled and name == "root":
        raise error(Status.INVALID_ARGUMENT, "invalid auth management")
