"""A deploy that declares a field beside a stored extra key which the field cannot take."""

import json

import pytest
from support.migrations import deployed, plan, rows_of, served, shop

from dengine_sm import connect
from dengine_sm.application._inspect.dump import without_code
from dengine_sm.application._model.binding import Limits
from dengine_sm.application._model.schema_change import Target
from dengine_sm.application._runtime.dry_run import Rehearsal
from dengine_sm.application._runtime.effects import Progress
from dengine_sm.application.failures import SchemaError
from dengine_sm.storage._rows import STATE

RECORDS = """
import pydantic
class User(pydantic.BaseModel, extra="allow"):
    name: str = ""
    %s
@dataclass
class Team: members: dict[str, list[User]]
"""
FLAG = "is_admin: bool = False"
TABLE = "users: Table[int, User]"
FILL = "for value in True, 'maybe': self.users.add(User(is_admin=value))"
MISFIT = "the stored extra key 'is_admin' does not fit the new field User.is_admin"


def release(field="", body=TABLE):
    return shop(body, RECORDS % field)


@pytest.mark.parametrize(
    ("body", "fill", "place"),
    [
        (TABLE, "self.users[3] = USER", r"users\[3\]"),
        ("users: dict[str, User | int]", "self.users['a'] = USER", r"users\['a'\]"),
        ("users: list[User]", "self.users = [User(), USER]", r"users\[1\]"),
        ("team: Team | None", "self.team = Team({'a': [USER]})", "team"),
    ],
)
def test_the_deploy_is_refused_only_if_the_key_does_not_fit(body, fill, place):
    def deploy(value):
        rows = rows_of(release(body=body), fill.replace("USER", f"User(is_admin={value!r})"))
        deployed(release(FLAG, body), rows)

    deploy(True)
    with pytest.raises(SchemaError, match=f"^{place}: {MISFIT}"):
        deploy("maybe")


def test_an_extra_key_that_is_the_alias_of_a_new_field_is_refused():
    rows = rows_of(release(), "self.users.add(User(isAdmin=True))")

    with pytest.raises(SchemaError, match=r"'isAdmin' is an alias of the new field User\.is_admin"):
        deployed(release("is_admin: bool = pydantic.Field(False, alias='isAdmin')"), rows)


def test_a_key_that_is_stored_after_the_first_check_is_found():
    machine = release().Shop()
    machine.do("self.users.add(User(is_admin=True))")
    before = {**machine.__scope__.commit()}
    rehearsal = Rehearsal(release(FLAG).Shop, Limits())
    rehearsal.changes(machine.__scope__.commit(), Target(1))

    machine.do("self.users.add(User(is_admin='maybe'))")
    rows = machine.__scope__.commit()
    rows[STATE] = Progress(index=1).pack()
    rehearsal.note(0, 1, [key for key in rows if rows[key] != before.get(key)])

    with pytest.raises(SchemaError, match=rf"^users\[2\]: {MISFIT}"):
        rehearsal.changes(rows, Target(1))


def test_a_dump_has_the_value_that_a_new_field_takes_from_a_key_unless_it_is_secret():
    new = release(f"{FLAG}; pin: pydantic.SecretStr | None = None")
    rows = rows_of(release(), "self.users.add(User(is_admin=True, pin='1234'))")

    *_, line = b"".join(without_code(deployed(new, rows).rows, "Shop")).splitlines()

    assert json.loads(line)["value"]["is_admin"] is True
    assert b"1234" not in line


def test_another_name_leaves_the_key_alone():
    found = deployed(release("admin: bool = False"), rows_of(release(), FILL))

    assert found.ask("self.users[2].model_dump()") == {
        "name": "",
        "admin": False,
        "is_admin": "maybe",
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "correction", ["self.users[2].is_admin = False", "del self.users[2].is_admin"]
)
def test_the_deploy_succeeds_once_the_earlier_code_has_corrected_the_key(tmp_path, correction):
    old, new = release().Shop, release(FLAG)

    with connect(old, tmp_path) as service, service.serve():
        service.execute(old.do, FILL)
        assert plan(new, tmp_path, code=1)["problems"] == [f"users[2]: {MISFIT}"]
        with pytest.raises(SchemaError, match="correct or delete that key with the earlier code"):
            served(new, tmp_path)
        service.execute(old.do, correction)

    dumps = served(new, tmp_path, ask="[user.model_dump_json() for user in self.users.values()]")
    assert eval(dumps) == ['{"name":"","is_admin":true}', '{"name":"","is_admin":false}']
