"""A deploy gives a new field the value that `__init__` gives it in a new instance."""

import textwrap

import pytest
from support.applications import builder, program
from support.migrations import deployed, plan, rows_of, served, shop
from support.shared_nodes import Cluster
from support.virtual_time import VirtualStore

from dengine_sm import connect
from dengine_sm.application.failures import DeployPending, SchemaError

pytestmark = pytest.mark.one_python

RECORDS = """
from dataclasses import field
from secrets import token_hex

@dataclass
class User:
    email: str
    tags: list[str] = field(default_factory=list)
"""
STORED = "users: Table[int, User] = table(unique=['email']); sold: int = 0; owner: User | None"
FILL = "self.users.add(User('root')); self.users.add(User('ann')); self.sold = 7"
TAX = "tax: dict[str, int]"
SET_TAX = "self.tax['DE'] = 19"


def release(fields="", init="pass", more="", stored=STORED):
    """Return a program whose `Shop` has the stored fields, further ones, and an `__init__`."""
    lines = [stored, fields, more, "def __init__(self):", "    super().__init__()"]
    lines.append(textwrap.indent(init, "    "))
    return shop(textwrap.indent("\n".join(lines), " " * 8).lstrip(), RECORDS)


def after_deploy(new):
    return deployed(new, rows_of(release(), FILL))


@pytest.mark.parametrize(
    ("field", "init"),
    [
        ("new: int = 0", "self.new = 19"),
        ("new: User | None", "self.new = User('a'); self.new.tags.append('b')"),
        ("new: dict[str, list[int]]", "self.new = {'z': [], 'a': []}; self.new['a'].append(1)"),
        ("new: list[User]", "self.new += [User('z'), User('a')]; self.new.insert(0, User('m'))"),
        ("new: set[str]", "self.new.update('zam')"),
        ("new: Table[str, int]", "self.new.update(z=1, a=2)"),
        ("new: int = 0; base: int = 5", "self.base += 1; self.new = self.base * 2"),
    ],
)
def test_each_kind_of_field_gets_the_value_of_a_new_instance(field, init):
    new = release(field, init)

    found = after_deploy(new)

    assert found.machine.ask("self.new") == new.Shop().ask("self.new")
    assert found.machine.ask("self.new") != release(field).Shop().ask("self.new")
    assert found.ask("len(self.users), self.sold") == (2, 7)


def test_a_table_gets_its_indexes_and_generates_no_key_twice():
    staff = "staff: Table[int, User] = table(unique=['email'])"
    init = "for email in 'abc': self.staff.add(User(email))\ndel self.staff[3]"

    found = after_deploy(release(staff, init))
    found.machine.do("self.staff.add(User('d'))")

    assert found.ask("[*self.staff]") == [1, 2, 4]
    assert found.ask("[*self.staff.index('email').find('b').keys()]") == [2]


def test_a_part_and_a_new_version_fill_their_fields():
    new = program(f"""
        from dengine_sm import Part
        from {release().__name__} import Shop as First

        class Taxes(Part):
            {TAX}
            def __init__(self):
                super().__init__()
                {SET_TAX}

        class Shop(Taxes, First, version=2): ...
    """)

    assert after_deploy(new).ask("self.tax") == {"DE": 19}


@pytest.mark.parametrize(
    "init",
    [
        f"self.users.add(User('root')); self.sold = 1; {SET_TAX}",
        f"self.users = {{}}; self.users |= {{5: User('b')}}; {SET_TAX}",
        f"key = self.users.add(User('b')); self.users[key].tags.append('c'); {SET_TAX}",
        f"self.owner = User('b'); self.owner.email = 'c'; {SET_TAX}",
        f"self.call_later(timedelta(1), Shop.do, 'self.sold = 0'); {SET_TAX}",
        f'self.do("{SET_TAX}")',
        f"{SET_TAX}; self.sold = len(self.users)",
    ],
)
def test_what_init_does_to_stored_fields_is_left_out(init):
    found = after_deploy(release(TAX, init))

    assert found.ask("self.tax") == {"DE": 19}
    assert found.ask("[*self.users], self.sold, self.owner, len(self.timers)") == (
        ([1, 2], 7, None, 0)
    )


@pytest.mark.parametrize("rest", ["", "self.tax = {}; self.staff = {}; self.note = ''"])
def test_a_new_field_that_keeps_its_default_is_no_reason_to_refuse(rest):
    fields = f"{TAX}; staff: Table[int, User]; note: str = ''"
    init = "self.users.add(User('root'))\nfor user in self.users.values(): self.sold += 1"

    found = after_deploy(release(fields, f"{init}\n{rest}"))

    assert found.ask("self.tax, self.sold") == ({}, 7)


@pytest.mark.parametrize(
    ("init", "used"),
    [
        ("self.tax['DE'] = len(self.users)", "users"),
        ("self.sold = 5; self.tax['DE'] = self.sold", "sold"),
        ("for key, user in self.users.items(): self.tax[user.email] = key", "users"),
        ("self.tax = {user.email: 0 for user in self.users.values()}", "users"),
        ("tax = self.tax\nif self.sold: tax['DE'] = 19", "sold"),
        ("self.tax['root'] = self.users.add(User('b'))", "users"),
        ("self.users.add(User('root'))\nif self.sold: self.tax['DE'] = 19", "users, sold"),
        ("try: self.tax['DE'] = int(self.sold)\nexcept Exception: pass", "sold"),
        (f"if self.owner is None: {SET_TAX}", "owner"),
        ("self.tax['DE'] = 19 if self.owner is None else 7", "owner"),
        ("self.tax['DE'] = 19 if self.users.get(1) is None else 7", "users"),
        ("if self.owner is None: self.tax[token_hex()] = 19", "owner"),
        ("self.tax['timer'] = self.call_later(timedelta(1), Shop.do, '')", "timers"),
    ],
)
def test_a_value_that_depends_on_stored_data_is_refused(init, used):
    message = rf"tax: is new, and Shop.__init__ fills it after reading stored data \({used}\)"

    with pytest.raises(SchemaError, match=f"{message}.* backfill in examples/recipes/migrations"):
        after_deploy(release(TAX, init))


def test_a_token_is_refused_only_if_init_reads_stored_data():
    def deploy(rest):
        return after_deploy(release("token: str = ''", f"self.token = token_hex(); {rest}"))

    assert deploy("self.users.add(User('b'))").ask("len(self.token)") == 64
    with pytest.raises(SchemaError, match=r"another value each time, .* stored data \(sold\)"):
        deploy("self.sold += 1")


@pytest.mark.newest_python
def test_an_init_that_raises_is_named():
    with pytest.raises(SchemaError, match=r"tax: is new, and Shop.__init__ raises KeyError\(7\)"):
        after_deploy(release(TAX, "self.users[7]"))


@pytest.mark.slow
def test_the_old_service_outlasts_a_refusal_and_the_backfill_works(tmp_path):
    old = release().Shop
    by_email = "for key, user in self.users.items(): self.tax[user.email] = key"
    refused = release(TAX, by_email)

    with connect(old, tmp_path) as service, service.serve():
        service.execute(old.do, FILL)
        assert "backfill" in plan(refused, tmp_path, code=1)["problems"][0]
        with connect(refused.Shop, tmp_path) as worker, pytest.raises(SchemaError), worker.serve():
            pass
        service.execute(old.do, "self.users.add(User('ben'))")

    assert served(release(TAX), tmp_path, by_email, "self.tax") == "{'root': 1, 'ann': 2, 'ben': 3}"


def test_a_migration_fills_its_field_and_can_read_the_others():
    move = """
@migration('sold', fills='totals')
def move(self, old: int): self.totals.append(old * self.tax['DE'])"""
    stored = STORED.replace("sold: int = 0", "totals: list[int]")

    found = after_deploy(release(TAX, f"{SET_TAX}; self.totals.append(0)", move, stored))

    assert found.ask("self.totals, self.tax") == ([7 * 19], {"DE": 19})


def test_a_rollback_and_a_rename_do_not_fill_a_field_again():
    new = release(TAX, SET_TAX)
    renamed = release("vat: Annotated[dict[str, int], StoredAs('tax')]", "self.vat['DE'] = 19")
    found = after_deploy(new)
    found.machine.do("self.tax.clear()")

    rolled_back = deployed(release(), found.rows).rows

    assert deployed(new, rolled_back).ask("self.tax") == {}
    assert deployed(renamed, rolled_back).ask("self.vat") == {}


def test_a_dropped_field_is_not_filled_again_even_after_a_new_version():
    dropping = program(f"""
        from dengine_sm import Machine, Table, table
        from {release().__name__} import Calls, User
        class First(Calls, Machine, data_name="Shop", dropped=["tax"]):
            {STORED}
        class Shop(First, version=2): ...
    """)
    adding = program(f"""
        from {dropping.__name__} import *
        class Shop(Calls, Machine, version=2):
            {STORED}; {TAX}; rate: int = 0
            def __init__(self):
                super().__init__()
                {SET_TAX}; self.rate = 3
    """)
    rows = deployed(dropping, after_deploy(release(TAX, SET_TAX)).rows).rows

    assert deployed(adding, rows).ask("self.tax, self.rate") == ({}, 3)


def test_the_plan_and_readers_show_the_value_before_the_deploy(tmp_path):
    new = release(f"{TAX}; rate: int = 0; note: str = ''", f"{SET_TAX}; self.rate = 3")
    served(release(), tmp_path, FILL)

    changes = plan(new, tmp_path, "--fail-on-warning", "--require-rollback")["changes"]
    for options in {"readonly": True}, {}:
        with connect(new.Shop, tmp_path, **options) as reader:
            assert reader.query(new.Shop.ask, "self.tax") == "{'DE': 19}"
            assert reader.query(new.Shop.ask, "self.rate") == "3"

    filled = [change["place"] for change in changes if "from __init__" in change["text"]]
    assert filled == ["rate", "tax"]
    assert served(new, tmp_path, ask="self.tax, self.rate") == "({'DE': 19}, 3)"


async def test_a_node_stores_the_token_that_its_preview_has_shown(tmp_path):
    old, new = release().Shop, release("token: str = ''", "self.token = token_hex()").Shop
    async with builder(old, tmp_path).build() as node:
        await node.execute(old.do, FILL)

    async with builder(new, tmp_path).build() as node:
        token = await node.query(new.ask, "self.token")
        await node.execute(new.do, "self.sold = len(self.token)")

    async with builder(new, tmp_path).build() as node:
        assert await node.query(new.ask, "self.token, self.sold") == f"({token}, 64)"


@pytest.mark.usefixtures("virtual_time")
async def test_a_rolling_deploy_fills_the_field_once(tmp_path):
    old, new = release().Shop, release("rates: list[int]", "self.rates.append(19)").Shop

    async with Cluster(tmp_path, VirtualStore) as cluster:
        behind = await cluster.start(old)
        await behind.execute(old.do, FILL)
        first, second = await cluster.start(new), await cluster.start(new)
        await first.execute(new.do, "self.rates.append(7)")
        await behind.execute(old.do, "self.sold += 1")
        await second.execute(new.do, "self.sold += 1")

        assert await second.query(new.ask, "self.rates, self.sold") == "([19, 7], 9)"


@pytest.mark.usefixtures("virtual_time")
async def test_no_command_reads_the_default_while_the_deploy_waits(tmp_path):
    old = release().Shop
    new = program(f"""
        from {release().__name__} import *
        class Shop(Calls, Machine, dropped=["owner"]):
            {STORED.rpartition(";")[0]}; {TAX}
            def __init__(self):
                super().__init__()
                {SET_TAX}
    """).Shop
    charge = "self.sold = self.tax.get('DE', 0)"

    async with Cluster(tmp_path, VirtualStore) as cluster:
        behind = await cluster.start(old)
        await behind.execute(old.do, FILL)
        ahead = await cluster.start(new)

        assert await ahead.query(new.ask, "self.tax") == "{'DE': 19}"
        with pytest.raises(DeployPending, match="tax waits until a deploy has stored its value"):
            await ahead.execute(new.do, charge)

        await behind.stop()
        await ahead.execute(new.do, charge)
        assert await ahead.query(new.ask, "self.sold") == "19"
