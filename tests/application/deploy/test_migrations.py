"""What a `@migration` does to the data of one host, and what is refused."""

import re

import pytest
from support.cli import cli
from support.migrations import (
    ADD_BAD,
    ADDRESSES,
    BOTH,
    DROP,
    FILL,
    MOVE,
    NEW,
    OLD,
    SPLIT,
    STREETS,
    edited,
    plan,
    plan_words,
    served,
    shop,
)
from support.nodes import ENGINES
from support.variants import usually

from dengine_sm import ManualClock, NodeBuilder, connect, sandbox
from dengine_sm.application._runtime import maintenance
from dengine_sm.application.failures import ConversionFailed, SchemaError
from dengine_sm.config import NodeConfig, NodeSection
from dengine_sm.conformance._application.rerun import Rerun

pytestmark = pytest.mark.one_python

MARK = '@migration("customers.street", fills="addresses")'
WHOLE = MARK, '@migration("streets", fills=[])'
VISITS = "visits: int = 0"
FILLS_NOTHING = 'fills="addresses"', "fills=[]"


@pytest.fixture
def data(tmp_path):
    served(edited(OLD), tmp_path / "data", FILL)
    return tmp_path / "data"


def refusal(code, where, error=ConversionFailed):
    with pytest.raises(error) as caught:
        served(code, where)
    return str(caught.value)


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("edits", "message"),
    [
        ([DROP], "remove it from Customer.__dropped__"),
        ([WHOLE, ("(Machine)", "(Machine, dropped=['streets'])")], "remove it from dropped"),
        ([("name: str", "street: int")], "new stored name with StoredAs"),
        (
            [(MARK, '@migration("addresses", fills=[])')],
            "addresses is migrated, and still declared",
        ),
        ([("customers.street", "custmers.street")], "no field is stored as 'custmers'"),
        ([("customers.street", "customers.stret")], "expected the field stret in Old"),
        ([("customers.street", "customers.")], "the name of a removed field"),
        ([(MARK, "@migration")], "the name of a removed field"),
        ([("key: int, ", "")], "expected (self, key, old): customers is a Table"),
        ([("key: int", "key")], "with types"),
        ([("key: int", "*, key: int")], "with types"),
        ([("Old) -> None", "Old) -> str")], "expected no result"),
        ([("def split", "async def split")], "without async or yield"),
        ([(MOVE, "yield")], "without async or yield"),
        ([(MARK, f"@command\n    {MARK}")], "expected a plain method"),
        ([(MARK, f"{MARK}\n    @command")], "expected a plain method"),
        ([(MARK, f"@staticmethod\n    {MARK}")], "expected a plain method"),
        ([(MARK, f"{MARK}\n    {MARK}")], "for this field alone"),
        ([("name: str", "friends: 'list[Customer]'")], "migrate only as a whole"),
        ([(SPLIT, ""), ("class Shop(", f"class Mixin:{SPLIT}class Shop(Mixin, ")], "Mixin(Part)"),
        ([(SPLIT, f"{SPLIT}class Sub(Shop):\n    def split(self): ...")], "as in its base"),
    ],
)
def test_a_wrong_declaration_is_refused_where_it_is_written(edits, message):
    with pytest.raises(TypeError, match=re.escape(message)):
        edited(NEW, *edits)


@pytest.mark.newest_python
@pytest.mark.parametrize("backend", usually(ENGINES, "file"))
def test_a_record_is_split_once(tmp_path, backend):
    served(edited(OLD), tmp_path, FILL, backend=backend)
    new = edited(NEW)

    assert served(new, tmp_path, ask=ADDRESSES, backend=backend) == BOTH
    assert served(new, tmp_path, ask="self.customers[1]", backend=backend) == "Customer(name='n')"
    assert new.RUNS == [1, 2]


@pytest.mark.slow
def test_todays_code_reads_and_starts_on_an_older_backup(data, tmp_path):
    new, file = edited(NEW), tmp_path / "old.tar"
    cli("backup", "--target", data, file)
    cli("restore", file, "--target", tmp_path / "restored")

    for where in (data, file):
        with connect(new.Shop, where, readonly=True) as db:
            assert db.query(new.Shop.ask, ADDRESSES) == BOTH
    assert "1 Elm" in cli("dump", *plan_words(new, file)[1:]).stdout
    assert served(new, tmp_path / "restored", ask=ADDRESSES) == BOTH
    assert served(edited(OLD), data, ask=STREETS) == BOTH


def test_the_kit_migrates_a_recorded_state_before_it_runs_a_call_again():
    (old := edited(OLD).Shop()).do(FILL)
    rerun = Rerun(edited(NEW).Shop)

    rows = rerun._adopting(old.__scope__.commit())

    assert rerun._scope(rows).machine.ask(ADDRESSES) == BOTH


def test_it_runs_in_a_sandbox(tmp_path):
    old = edited(OLD)
    with connect(old.Shop, tmp_path) as db, sandbox(db):
        db.execute(old.Shop.do, FILL)

        assert served(edited(NEW), tmp_path, ask=ADDRESSES) == BOTH


def test_a_client_sees_the_moved_values_before_the_deploy(data):
    new = edited(NEW).Shop

    with connect(new, data) as db:
        assert db.query(new.ask, ADDRESSES) == BOTH


@pytest.mark.newest_python
def test_containers_keys_and_types_change_in_order_with_bases_first(tmp_path):
    old = shop("stock: dict[str, int]; tags: set[str]; notes: list[str]; limit: str = '7.5'")
    served(old, tmp_path, "self.stock = {'20': 1, '3': 2}; self.tags = {'t'}; self.notes = ['n']")
    new = shop(
        """
        stock: Annotated[Table[int, int], StoredAs("stock2")]
        limit: Annotated[Decimal, StoredAs("limit2")] = Decimal(0)
        @migration("stock", fills="stock2")
        def sort(self, key: str, old: int): self.stock[int(key)] = old
        @migration("notes", fills="labels")
        def second(self, old: str): self.labels.append(old)
        @migration("limit", fills=["limit2", "labels"])
        def last(self, old: str): self.limit = Decimal(old); self.labels.append(old)
        """,
        """
        class Labels(Part):
            labels: list[str]
            @migration("tags", fills="labels")
            def tagged(self, old: str): self.labels.append(old)
        Part = Labels
        """,
    )

    observed = served(new, tmp_path, ask="self.stock, self.limit, self.labels")

    assert observed == "(Table({3: 2, 20: 1}), Decimal('7.5'), ['t', 'n', '7.5'])"


@pytest.mark.newest_python
def test_a_nested_field_changes_its_type_under_renamed_fields(tmp_path):
    records = """
        from pydantic import BaseModel
        class OldLine(BaseModel): price: str
        class OldOrder(BaseModel): lines: list[OldLine] | None
        class Line(BaseModel): price: Annotated[int, StoredAs("cents")] = 0
        class Order(BaseModel): parts: Annotated[list[Line] | None, StoredAs("lines")]
    """
    fill = "self.orders = [OldOrder(lines=None), OldOrder(lines=[OldLine(price='5')])]"
    served(shop("orders: list[OldOrder]", records), tmp_path, fill)
    body = """
        sales: Annotated[list[Order], StoredAs("orders")]
        @migration("orders.lines.price", fills="orders.lines.cents")
        def parse(self, position: int, old: OldOrder):
            for at, line in enumerate(old.lines or ()):
                self.sales[position].parts[at].price = int(line.price)
    """

    observed = served(shop(body, records), tmp_path, ask="self.sales")

    assert observed == "[Order(parts=None), Order(parts=[Line(price=5)])]"


MERGED = """
        visits: int = 0
        customers: Table[int, Customer] = table(indexes=["name"], unique=["number"])
        @migration("customers.street", fills="customers.number")
        def split(self, key: int, old: Old): self.merge(key, old.street)
        @migration("addresses", fills="customers.number")
        def merge(self, key: int, old: str):
            assert key in self.customers.index("name").find("n").keys()
            self.customers[key].number = int(old[0])
"""
MERGED_RECORDS = """
    @dataclass
    class Customer: name: str; number: int = 0
    @dataclass
    class Old: street: str
"""


@pytest.mark.parametrize("was_split", [False, True])
def test_a_chain_merges_the_data_of_each_release_and_uses_new_indexes(data, was_split):
    if was_split:
        served(edited(NEW), data)

    observed = served(
        shop(MERGED, MERGED_RECORDS), data, ask="[*self.customers.index('number').range().items()]"
    )

    assert observed == "[(1, Customer(name='n', number=1)), (2, Customer(name='n', number=2))]"


def test_an_unedited_chain_is_refused(data):
    new = shop(MERGED.replace("self.merge(key, old.street)", MOVE), MERGED_RECORDS)

    assert "no attribute 'addresses'" in refusal(new, data)


def test_a_unique_index_that_the_migration_has_used_is_still_checked(data):
    new = shop(MERGED.replace(".number = int(old[0])", " = self.customers[key]"), MERGED_RECORDS)

    assert "does not fit the index 'number'" in refusal(new, data, SchemaError)


def test_a_migration_of_a_record_still_runs_after_its_table_is_replaced(data):
    replaced = """names: list[str]
    @migration("customers", fills="names")
    def keep_names(self, key: int, old: Customer): self.names.append(old.name)"""
    new = edited(NEW, ("customers: Table[int, Customer]", replaced))

    assert served(new, data, ask=f"self.names, {ADDRESSES}") == f"(['n', 'n'], {BOTH})"


def test_the_removal_of_another_field_does_not_repeat_a_migration(data):
    served(edited(NEW), data)
    reads_name = "street: str", "name: str; street: str = ''"

    later = edited(NEW, ("name: str", "__dropped__ = ('name',)"), reads_name)

    assert served(later, data, ask=ADDRESSES) == BOTH


@pytest.mark.slow
def test_a_rollback_does_not_repeat_a_migration(data):
    served(new := edited(NEW), data)
    later = edited(NEW, (SPLIT, ""), ("name: str", "name: str; street: str = ''"))
    served(later, data, "self.customers[1].street = 'new'")

    assert served(new, data, ask=ADDRESSES) == BOTH
    assert served(later, data, ask=STREETS) == "['new', '']"


def test_a_migration_can_keep_what_was_copied_by_hand(data):
    copying = edited(OLD, (VISITS, f"{VISITS}; addresses: Table[int, str]"))
    served(copying, data, "self.addresses[1] = 'newer'")

    new = edited(NEW, (MOVE, f"if key not in self.addresses: {MOVE}"))

    assert served(new, data, ask=ADDRESSES) == "['newer', '2 Oak']"


@pytest.mark.parametrize(
    ("delete", "move", "expected"),
    [
        ("del self.a[3]", "self.b[key] = old", "([1, 2, 4], [1])"),
        ("del self.a[3]", "self.b.add(old)", "([4, 5, 6], [1])"),
        ("pass", "key < 3 and self.b.update({key: old})", "([1, 2, 4], [1])"),
        ("self.a.clear()", "self.b[key] = old", "([4], [1])"),
        ("del self.a[3]", "self.b[key] = self.other.add(0)", "([1, 2, 4], [1, 2, 3])"),
        ("del self.a[3]", "self.other[key] = old", "([1], [1, 2, 4])"),
        ("del self.a[3]; self.other |= self.a", "self.other[key] = old", "([1], [1, 2, 4])"),
        (
            "del self.a[3]; self.other |= self.a",
            "self.other.setdefault(key, 0)",
            "([1], [1, 2, 4])",
        ),
        ("del self.a[3]; self.other |= self.a", "self.b[key] = old", "([1, 2, 4], [1, 2, 3])"),
        ("del self.a[3]", "self.other.add(self.b.next_key())", "([6], [1, 2, 3])"),
        # The guide's recipe for a large table:
        (
            "self.other[key := self.a.next_key()] = 0; del self.other[key]; self.a.clear()",
            "self.other[key] = old",
            "([5], [5])",
        ),
    ],
)
def test_a_replacing_table_generates_no_used_key(tmp_path, delete, move, expected):
    old = shop("a: Table[int, int]; other: Table[int, int]")
    served(old, tmp_path, f"self.a = {{1: 0, 2: 0, 3: 0}}; {delete}")
    fills = [] if "setdefault" in move else ["b", "other"]
    new = shop(f"""b: Table[int, int]; other: Table[int, int]
        @migration("a", fills={fills})
        def move(self, key: int, old: int): {move}""")

    assert (
        served(new, tmp_path, "self.b.add(0); self.other.add(0)", "[*self.b], [*self.other]")
        == expected
    )


def test_a_migration_that_bypasses_one_of_the_same_deploy_is_refused(tmp_path):
    served(shop("a: dict[int, int]; p: dict[int, int]"), tmp_path, "self.a[1] = self.p[2] = 5")
    body = """p: Annotated[dict[int, int], StoredAs("p2")]
        @migration("a", fills="p2")
        def merge(self, key: int, old: int): %s
        @migration("p", fills="p2")
        def cents(self, key: int, old: int): self.p[key] = 100 * old"""

    text = refusal(shop(body % "self.p[key] = old"), tmp_path)
    observed = served(shop(body % "self.cents(key, old)"), tmp_path, ask="[*self.p.values()]")

    assert "merge uses p, which cents replaces" in text
    assert observed == "[500, 500]"


def test_the_old_type_declares_or_drops_every_part_of_a_removed_field(data):
    whole = ("customers: Table[int, Customer]", ""), ("customers.street", "customers")
    drops = "street: str", "street: str; __dropped__ = ('name',)"

    assert "would lose customers.name" in refusal(edited(NEW, *whole), data, SchemaError)
    assert served(edited(NEW, *whole, drops), data, ask=ADDRESSES) == BOTH


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        ((SPLIT, ""), r"@migration\('customers.street'\); to delete its data, add __dropped__"),
        ((VISITS, ""), r"dropped=\['visits'\].*@migration\('visits'\)"),
        (("street: str", "street: int"), "split.street: is stored as str, not int"),
        (("key: int", "key: str"), "is stored as int, not str"),
        (
            ("(Machine)", "(Machine, version=2)"),
            "keep the old class, with version=1, as the base class",
        ),
    ],
)
def test_code_that_does_not_fit_the_old_data_is_told_the_way_out(data, edit, message):
    assert re.search(message, refusal(edited(NEW, edit), data, SchemaError))


def test_the_refusal_of_a_timer_names_both_ways(tmp_path):
    put = VISITS, f"{VISITS}\n    @command\n    def put(self, customer: Customer): ..."
    served(edited(OLD, put), tmp_path, "self.call_later(timedelta(1), Shop.put, Customer('', ''))")

    assert re.search(
        "of a timer.*@migration.*__dropped__", refusal(edited(NEW, put), tmp_path, SchemaError)
    )


def test_a_version_waits_for_the_migration_of_its_base(data):
    both = edited(f"{NEW}\nFirst = Shop\nclass Shop(First, version=2): ...")

    assert "Deploy the base class Shop first" in refusal(both, data, SchemaError)
    with connect(both.First, data) as db, db.serve():
        pass
    assert served(both, data, ask=ADDRESSES) == BOTH


def test_a_converter_cannot_lose_what_a_migration_of_its_version_moves(data):
    both = edited(f"""{OLD}
Old = Customer
class Shop(Shop, version=2):
    customers: Table[int, str]
    addresses: Table[int, str]
    convert_customers = staticmethod(lambda old: old.name)
{SPLIT}""")

    assert "First deploy that version with customers.street" in refusal(both, data, SchemaError)


def test_a_migration_waits_for_an_unfinished_conversion(data, monkeypatch):
    monkeypatch.setattr(maintenance, "convert", lambda *_: None)
    version = """
class Shop(Shop, version=2):
    customers: Table[int, Customer]
    convert_customers = staticmethod(lambda old: old)"""
    served(edited(OLD + version), data)

    assert "still being converted" in refusal(edited(NEW + version), data, SchemaError)


def test_a_migration_reads_rows_that_an_earlier_drop_has_not_reached(data, monkeypatch):
    monkeypatch.setattr(maintenance, "convert", lambda *_: None)
    nameless = "name: str", "__dropped__ = ('name',)"
    served(edited(OLD, nameless), data, "self.customers[1].street = 'new'")

    assert served(edited(NEW, nameless), data, ask=ADDRESSES) == "['new', '2 Oak']"


DERIVES = "name: str", "name: str\n    def __post_init__(self): self.initial = self.name[0]"


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("edits", "message"),
    [
        (
            [(MOVE, "after_commit(mail)"), ("RUNS = []", "RUNS = []\n@task\ndef mail(): ...")],
            "calls after_commit",
        ),
        ([(MOVE, "self.gone = 1")], "no attribute 'gone'"),
        ([(MOVE, "self.customers[key].gone = 1")], "no attribute 'gone'"),
        ([(MOVE, "self.customers[key].gone = 1"), DERIVES], "no attribute 'gone'"),
        ([(MOVE, "return old.street")], "returns a value"),
        ([(MOVE, "raise SystemExit")], "SystemExit"),
    ],
)
def test_a_side_effect_or_a_lost_value_fails_the_deploy(data, edits, message):
    assert message in refusal(edited(NEW, *edits), data)


@pytest.mark.newest_python
def test_a_record_may_have_derived_attributes(data):
    new = edited(NEW, DERIVES, FILLS_NOTHING, (MOVE, "self.customers[key] = Customer(old.street)"))

    assert served(new, data, ask="self.customers[2].initial") == "'2'"


@pytest.mark.newest_python
@pytest.mark.slow
def test_a_failure_names_its_rows_and_the_old_service_continues(data):
    old, new = edited(OLD).Shop, edited(NEW)
    with connect(old, data) as db, db.serve():
        db.execute(old.do, "\n".join([ADD_BAD, *[FILL] * 150, ADD_BAD]))

        problems = plan(new, data, code=1)["problems"]
        assert [one.partition(" at ")[0] for one in problems] == [
            f"customers[{key}]: split: ValueError" for key in (3, 304)
        ]
        assert problems[0] in refusal(new, data)

        db.execute(old.do, "self.customers[3].street = self.customers[304].street = 'good'")
        assert served(new, data, ask="len(self.addresses), self.addresses[3]") == "(304, 'good')"


@pytest.mark.newest_python
@pytest.mark.parametrize(
    ("field", "value", "parameters", "place"),
    [
        ("dict[Annotated[str, Secret], int]", "{'hush': 1}", "key: str, old: int", "position 0"),
        ("dict[int, Annotated[str, Secret]]", "{7: 'hush'}", "key: int, old: str", "a[7]"),
        ("set[Annotated[str, Secret]]", "{'hush'}", "old: str", "a[0]"),
    ],
)
def test_a_failure_shows_no_secret(tmp_path, caplog, field, value, parameters, place):
    served(shop(f"a: {field}"), tmp_path, f"self.a = {value}")
    new = shop(f"""@migration("a", fills=[])
        def move(self, {parameters}): raise KeyError(locals())""")

    text = refusal(new, tmp_path)

    assert f"{place}: move: KeyError" in text
    assert "hush" not in text + caplog.text


@pytest.mark.slow
def test_a_stored_mark_refuses_a_migration_until_the_new_field_has_one(tmp_path):
    served(edited(OLD, ("street: str", "street: Annotated[str, Secret]")), tmp_path, FILL)
    marked = edited(NEW, ("Table[int, str]", "Table[int, Annotated[str, Secret]]"))

    [problem] = plan(edited(NEW), tmp_path, code=None)["problems"]
    text = refusal(edited(NEW), tmp_path, ConversionFailed)

    assert "would move a Secret of customers to addresses" in problem and problem in text
    assert plan(marked, tmp_path)["warnings"] == []
    assert served(marked, tmp_path, ask=ADDRESSES) == BOTH


def test_a_secret_that_a_migration_does_not_read_needs_no_mark(tmp_path):
    served(edited(OLD, ("name: str", "name: Annotated[str, Secret]")), tmp_path, FILL)

    assert plan(edited(NEW), tmp_path)["warnings"] == []


def test_plan_measures_the_pause_which_is_no_warning(data):
    new = edited(NEW, (MOVE, f"__import__('time').sleep(0.02); {MOVE}"))

    found = plan(new, data, "--fail-on-warning")

    assert found["pause_s"] >= 0.04
    assert not found["can_roll_back"] and "deletions" not in found
    assert "Commands pause for the migrations" in cli(*plan_words(new, data)).stdout


@pytest.mark.parametrize(("hint", "street", "count"), [("str", "", 3), ("str | None", None, 2)])
def test_plan_counts_the_items_from_which_a_drop_deletes_values(tmp_path, hint, street, count):
    old = edited(OLD, ("street: str", f"street: {hint}"))
    served(old, tmp_path, f"{FILL}\nself.customers.add(Customer('n', {street!r}))")
    new = edited(
        NEW, (SPLIT, ""), DROP, (VISITS, ""), ("(Machine)", "(Machine, dropped=['visits'])")
    )

    assert plan(new, tmp_path)["deletions"] == {"customers.street": count, "visits": 1}
    assert f"customers.street: {count} items" in cli(*plan_words(new, tmp_path)).stdout


def test_plan_fails_for_a_stranded_task_only_on_request(tmp_path):
    old = shop("pass", "@task\ndef charge_of_plan(invoice: int): ...")
    served(old, tmp_path, "after_commit(charge_of_plan, 1)", run_tasks=False)
    exec("@task\ndef charge_of_plan(invoice: int, card: str): ...", vars(old))

    assert plan(old, tmp_path)["warnings"]
    assert plan(old, tmp_path, "--fail-on-warning", code=1)["can_deploy"]


CENTS = """
        price: Annotated[dict[str, float], StoredAs("euros")]
        @migration("price", fills="euros")
        def to_cents(self, key: str, old: str): self.price[key] = int(old) * 100
"""
EUROS = f"""{CENTS}
        @migration("cents", fills="euros")
        def to_euros(self, key: str, old: float): self.price[key] = old / 100
"""


def test_a_chain_that_skips_a_migration_warns_until_it_is_edited(tmp_path, caplog):
    served(shop("price: dict[str, str]"), tmp_path, "self.price['a'] = '12'")
    calling = EUROS.replace(
        "self.price[key] = int(old) * 100", "self.to_euros(key, int(old) * 100)"
    )

    [warning] = plan(shop(EUROS), tmp_path)["warnings"]
    assert re.match("to_cents runs, but to_euros does not.*self.to_euros", warning)
    assert not plan(shop(calling), tmp_path)["warnings"]

    caplog.clear()
    served(shop(EUROS), tmp_path)
    assert caplog.messages.count(warning) == 1


def test_a_migration_that_the_data_has_been_through_gives_no_warning(data):
    moves = "@migration('visits', fills=[])\n    def move(self, old: int): ..."
    served(edited(OLD, (VISITS, moves)), data)
    new = edited(NEW, (VISITS, ""), (SPLIT, f"{SPLIT}    {moves}"))

    assert not plan(new, data)["warnings"]


def test_data_that_is_older_than_the_migrated_field_gives_a_warning(tmp_path):
    served(edited(OLD, ("street: str", "")), tmp_path / "older")
    served(edited(NEW), tmp_path / "newer")
    later = edited(NEW, (VISITS, f"{VISITS}; more: int = 0"))

    assert "split does not run" in plan(later, tmp_path / "older")["warnings"][0]
    assert not plan(later, tmp_path / "newer")["warnings"]


def test_a_field_of_the_old_type_that_neither_data_nor_class_has_is_refused(data):
    misspelled = edited(NEW, ("street: str", "street: str; nmae: str = ''"))
    added = [(f"{field}: str", f"{field}: str; nick: str = ''") for field in ("name", "street")]

    assert "nor Customer has customers.nmae" in refusal(misspelled, data, SchemaError)
    assert served(edited(NEW, *added), data, ask=ADDRESSES) == BOTH


@pytest.mark.newest_python
def test_a_failure_has_its_line_and_no_value(data, caplog):
    new = edited(NEW, (MOVE, "int(old.street)"))

    text, code = refusal(new, data), new.Shop.split.__code__

    assert f"split: ValueError at {code.co_filename}:{code.co_firstlineno + 5}" in text
    assert "Elm" not in text + caplog.text


@pytest.mark.newest_python
def test_a_secret_string_of_pydantic_may_not_become_a_plain_one(tmp_path):
    records = "from pydantic import SecretStr"
    served(shop("a: list[SecretStr]", records), tmp_path)
    body = """b: list[str]
        @migration('a', fills='b')
        def move(self, old: SecretStr): self.b.append(old.get_secret_value())"""

    assert "a Secret of a to b" in refusal(shop(body, records), tmp_path, ConversionFailed)


def test_a_retyped_field_of_a_record_is_told_to_get_a_default(data):
    new = edited(NEW, ("name: str", "name: str; street: Annotated[int, StoredAs('number')]"))

    assert "give it a default" in refusal(new, data, SchemaError)


def test_a_rollback_is_told_that_the_way_back_has_ended(data):
    served(edited(NEW), data)

    text = refusal(edited(OLD), data, SchemaError)

    assert "ended the way back" in text and "dropped=" not in text


def test_each_field_with_a_shared_record_gets_a_migration(tmp_path):
    archive = VISITS, "archive: list[Customer]"
    empty = (
        SPLIT,
        f"{SPLIT}    @migration('archive.street', fills=[])\n    def drop(self, old: Old): ...",
    )
    served(edited(OLD, archive), tmp_path, f"{FILL}\nself.archive.append(Customer('a', 'b'))")

    text = refusal(edited(NEW, archive), tmp_path, SchemaError)

    assert "let that migration do nothing" in text and "__dropped__" not in text
    assert served(edited(NEW, archive, empty), tmp_path, ask=ADDRESSES) == BOTH


def test_the_migrations_of_parts_run_in_the_order_of_the_bases(data):
    part = """class {0}(Part):
    @migration("visits", fills=[])
    def {0}(self, old: int): RUNS.append("{0}")\n"""
    bases = "class Shop(", f"{part.format('A')}{part.format('B')}class Shop(A, B, "

    served(new := edited(NEW, (VISITS, ""), bases), data)

    assert new.RUNS == ["A", "B", 1, 2]


@pytest.mark.parametrize("timer", ["call_at(self.now + timedelta(1)", "call_later(timedelta(1)"])
async def test_a_timer_of_a_migration_counts_from_the_deploy(tmp_path, timer):
    sets = f"self.{timer}, Shop.do, 'self.visits += 1'); len(RUNS) == 1 and CLOCK.advance(1e6)"
    old, new = edited(OLD).Shop, edited(NEW, FILLS_NOTHING, (MOVE, sets))
    new.CLOCK = clock = ManualClock()  # Days pass between the check and the commit.

    def node_of(machine):
        config = NodeConfig(NodeSection("a", tmp_path))
        return NodeBuilder(config).state_machine(machine).clock(clock).build()

    async with node_of(old) as node:
        await node.execute(old.do, FILL)
    async with node_of(new.Shop) as node:
        for hours, expected in ((0, "0"), (23, "0"), (2, "2")):
            clock.advance(hours * 3600)
            await node.execute(new.Shop.do, "")
            assert await node.query(new.Shop.ask, "self.visits") == expected
