"""An attribute that a post-init method sets is there, also where other code has it as a field."""

import pytest
from support.applications import node_of, program

from dengine_sm.application.failures import decode_answer

SITE = """
{head}
class User:
    email: str
    {field}

    def {method}(self):
        object.__setattr__(self, "domain", self.email.partition("@")[2])

class Site(Machine):
    users: Table[int, User]

    @command
    def put(self, key: int, email: str) -> User:
        self.users[key] = User(email)
        return self.users[key]

    @command
    def touch(self, key: int) -> None:
        self.users[key] = self.users[key]

    @query
    def domain(self, key: int) -> str:
        return self.users[key].domain
"""
KINDS = {
    "dataclass": ("@dataclasses.dataclass", "__post_init__"),
    "frozen": ("@dataclasses.dataclass(frozen=True)", "__post_init__"),
    "attrs": ("@attrs.define(slots=False)", "__attrs_post_init__"),
}
FIELD = "domain: str = ''"


def site(kind, field=""):
    head, method = KINDS[kind]
    return program(SITE.format(head=head, method=method, field=field)).Site


@pytest.mark.slow
@pytest.mark.every_python
@pytest.mark.parametrize("kind", KINDS)
async def test_earlier_code_finds_its_attribute_and_keeps_the_field(tmp_path, kind):
    old, new = site(kind), site(kind, FIELD)
    for key, cls in enumerate([old, new]):
        async with node_of(cls, tmp_path) as node:
            await node.execute(cls.put, key, "ann@a.example")

    for cls in (old, new, old):
        async with node_of(cls, tmp_path) as node:
            assert await node.query(cls.domain, 1) == "a.example"
            await node.execute(cls.touch, 1)
            assert await node.query(cls.domain, 1) == "a.example"


@pytest.mark.parametrize("kind", KINDS)
async def test_a_dropped_field_may_become_an_attribute(tmp_path, kind):
    old, new = site(kind, FIELD), site(kind, "__dropped__ = ('domain',)")
    async with node_of(old, tmp_path) as node:
        await node.execute(old.put, 1, "ann@a.example")

    for _ in range(2):
        async with node_of(new, tmp_path) as node:
            await node.execute(new.put, 2, "bob@b.example")
            assert await node.query(new.domain, 1) == "a.example"


@pytest.mark.parametrize("kind", KINDS)
def test_an_earlier_caller_finds_its_attribute_in_a_result(kind):
    old, new = site(kind), site(kind, FIELD)
    answer = new.put.result.encode(new().put(1, "ann@a.example"))

    assert decode_answer(old.put.result_type, answer).domain == "a.example"
