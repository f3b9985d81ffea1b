"""The users of a server, their clients, and a custom machine that takes their commands."""

from contextlib import asynccontextmanager

from dengine_sm.client import Client
from dengine_sm.config import ServerSection
from dengine_sm.kv import Put
from dengine_sm.kv._users import User, hash_token
from dengine_sm.server import Access, NodeServer

ROOT_TOKEN = "of the settings, and long enough"
ROLES = "write:a", "read:a", "call:count"
WRITE = Put(b"a", b"other")


def with_users(users):
    for name in "ann", "bob":
        users = users.with_named_roles(ROLES).with_user(User(name, ROLES, "", (hash_token(name),)))
    return users


@asynccontextmanager
async def clients_of(node):
    """Yield the clients of root, ann and bob."""
    async with (
        NodeServer(node, access=Access(ServerSection(root_token=ROOT_TOKEN), node)) as server,
        Client(server.address, token=ROOT_TOKEN) as root,
        Client(server.address, token="ann") as ann,
        Client(server.address, token="bob") as bob,
    ):
        yield {"root": root, "ann": ann, "bob": bob}


class Tally:
    """A custom machine that takes any bytes as a command."""

    snapshot_format = "Tally/1"

    def __init__(self):
        self.total = 0

    def apply(self, command):
        self.total += 1
        return b"%d" % self.total

    def query(self, query):
        return b""

    def save(self, path):
        path.write_text(str(self.total))

    def load(self, path):
        self.total = int(path.read_text())
