"""Stored timers whose command has got other names for its parameters."""

import pytest
from support.applications import builder, program
from support.migrations import plan, served, shop

from dengine_sm import ManualClock
from dengine_sm.application._model import timers
from dengine_sm.application.failures import SchemaError

pytestmark = pytest.mark.one_python

CENTS = "id: int, cents: int"
EUROS = "id: int, euros: int"
SET = "self.call_later(timedelta(days=1), Shop.fee, 7, 500)\n"
DAY_S = 24 * 3600


def release(parameters, more=""):
    return shop(
        f"""{more}
        @command
        def fee(self, {parameters}) -> None:
            RUNS.append({{name: one for name, one in locals().items() if name != "self"}})""",
        "RUNS = []",
    )


def with_commands(*names):
    return "".join(f"\n        @command\n        def {name}(self) -> None: ..." for name in names)


@pytest.fixture
def run(tmp_path):
    """Return a function that starts a release, lets some days pass, and returns the fees run."""
    clock = ManualClock()

    async def run(code, do="", days=0):
        async with builder(code.Shop, tmp_path).clock(clock).build() as node:
            clock.advance(days * DAY_S)
            await node.execute(code.Shop.do, do)
        return code.RUNS

    return run


@pytest.mark.parametrize(
    ("parameters", "others"),
    [
        ("cents: int, id: int", {}),
        ("id: int, cents: float", {}),
        ("id: int, euros: int = 0, cents: int = 0", {"euros": 0}),
    ],
)
async def test_a_timer_finds_its_parameters_by_name(run, parameters, others):
    await run(release(CENTS), SET)

    assert await run(release(parameters), days=2) == [{"id": 7, "cents": 500, **others}]


@pytest.mark.parametrize(
    "parameters", [EUROS, "id: int, tax: int = 0, amount: int = 0", "cents: int, invoice: int"]
)
async def test_a_rename_is_refused_until_the_timers_have_run(run, parameters):
    await run(release(CENTS), SET)

    for _ in range(2):
        with pytest.raises(SchemaError, match=r"no longer has\nAccept both names"):
            await run(release(parameters))

    assert await run(release(CENTS), days=2) == [{"id": 7, "cents": 500}]
    assert await run(release(parameters)) == []


async def test_a_new_version_gets_the_arguments_by_name(run):
    def version_2(parameters):
        return program(f"""
            from {old.__name__} import Shop as First, RUNS
            class Shop(First, version=2):
                @command
                def fee(self, {parameters}) -> None: RUNS.append(id)
        """)

    await run(old := release(CENTS), SET)

    with pytest.raises(SchemaError, match="Accept both names"):
        await run(version_2(EUROS))
    assert await run(version_2("cents: int, id: int"), days=2) == [7]


@pytest.mark.parametrize("added", ["", "a", "ab"])
async def test_timers_that_an_earlier_rename_has_left_wait(run, monkeypatch, added):
    await run(release(CENTS), SET)
    with monkeypatch.context() as patch:
        patch.setattr(timers, "_renaming_in", lambda *_: "")  # As in release 0.14.0.
        await run(release(EUROS))

    assert await run(release(EUROS, with_commands(*added)), days=2) == []
    assert await run(release(f"{EUROS}, note: str = ''", with_commands(*"cde")), days=1) == []

    both = release("id: int, cents: int = 0, euros: int = 0")
    assert await run(both, days=1) == [{"id": 7, "cents": 500, "euros": 0}]


def test_a_migration_has_to_replace_the_timers(tmp_path):
    def migrating(code):
        method = f'@migration("gone", fills=[])\n        def renew(self, old: int): {code}'
        return release(EUROS, method)

    served(release(CENTS, "gone: int = 0"), tmp_path, SET)
    keeping, replacing = migrating("pass"), migrating(f"self.timers.clear(); {SET}")

    assert "will pass 'cents'" in plan(keeping, tmp_path, code=1)["problems"][0]
    with pytest.raises(SchemaError, match="Accept both names"):
        served(keeping, tmp_path)

    plan(replacing, tmp_path, "--fail-on-warning")
    served(replacing, tmp_path)
