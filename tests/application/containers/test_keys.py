"""Keys, bounds and cursors of tables and dicts: Python's answer, or an error."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from enum import Enum, IntEnum, IntFlag, StrEnum
from zoneinfo import ZoneInfo

import pytest
from support.applications import node_of
from support.site import run, small_site, version_2

from dengine_sm import Machine, Rejected, Table, UniqueViolation, command, query, table


class Level(IntEnum):
    LOW = 1
    HIGH = 10


class State(StrEnum):
    NEW = "z"
    OLD = "a"


class Mode(IntFlag):
    READ = 4
    WRITE = 2


class Other:
    class Level(IntEnum):
        LOW = 5
        HIGH = 5


class Plain(Enum):
    ONE = 1


@dataclass
class Post:
    rank: Level | int = 0
    state: State | str | None = None
    at: datetime = datetime(2030, 1, 1, tzinfo=UTC)
    tags: list[str] = field(default_factory=list)
    names: frozenset[str] = frozenset()


class Blog(Machine):
    posts: Table[int, Post] = table(
        indexes=["rank", "at", "tags", ("tags", "rank")], unique=["state", "names"]
    )
    levels: Table[Level | int, str]
    modes: Table[Mode, str]
    pairs: Table[tuple[str, date], str]
    counts: dict[tuple[State | str, int], int]

    @command
    def add(self, post: Post, fails: bool = False) -> int:
        key = self.posts.add(post)
        if fails:
            raise Rejected
        return key

    @command
    def remove(self, key: int | None) -> None:
        self.posts.clear() if key is None else self.posts.pop(key)

    @query
    def tomorrow(self, key: int) -> datetime:
        return self.posts[key].at + timedelta(days=1)


def test_members_that_equal_values_sort_and_collide_as_those():
    blog = Blog()
    for rank in (Level.HIGH, 5, 1, Level.LOW, 11):
        blog.add(Post(rank))
    blog.add(Post(state=State.NEW))
    blog.levels.update({Level.HIGH: "first", 2: "", 10: "second"})
    blog.modes.update(dict.fromkeys([Mode.READ | Mode.WRITE, Mode.READ, Mode.WRITE], ""))
    blog.counts[State.NEW, 1] = 1
    blog.counts["z", 1] += 1

    assert [*blog.posts.index("rank").range(1).keys()] == [3, 4, 2, 1, 5]
    assert [*blog.posts.index("rank").find(Level.LOW).keys()] == [3, 4]
    assert [*blog.levels.items()] == [(2, ""), (10, "second")]
    assert [*blog.modes] == [2, 4, 6]
    assert [*blog.counts.items()] == [((State.NEW, 1), 2)]
    with pytest.raises(UniqueViolation):
        blog.add(Post(state="z"))


def test_enums_of_one_name_keep_their_own_values():
    class Two(Machine):
        one: Table[Level, Other.Level]
        both: Table[tuple[Level, Other.Level], int]
        flags: dict[Mode, int]

    two = Two()
    for level in Level:
        two.one[level], two.both[level, Other.Level.LOW] = Other.Level.LOW, 0
    two.flags[Mode.READ | Mode.WRITE] = 1

    assert ([*two.one], len(two.both), two.flags.get(6)) == ([1, 10], 2, 1)


def test_a_value_that_was_freed_in_place_long_ago_can_be_assigned():
    blog = Blog()
    blog.posts.update({number: Post(state=str(number)) for number in range(100)})
    held = [*blog.posts.values()]
    assert blog.posts.index("state").find("0")
    held[0].state = None

    blog.posts[100] = Post(state="0")

    assert [*blog.posts.index("state").find("0").keys()] == [100]


async def test_an_edited_value_of_a_member_sorts_its_rows_again(tmp_path):
    def edited(free):
        return small_site(
            ("Plan(Enum)", "Plan(IntEnum)"),
            ("FREE = 1", f"FREE = {free}"),
            ("= table()", "= table(indexes=['plan'])"),
            Plan="PAID = 2",
            Site="plans: Table[Plan, int]",
        )

    show = "[*self.users.index('plan').range().keys()], [*self.plans.values()]"
    fill = "for n, p in enumerate(Plan): self.users[n], self.plans[p] = User('', plan=p), n"

    assert await run(edited(1), tmp_path, fill, show) == "([0, 1], [0, 1])"
    assert await run(edited(3), tmp_path, "self.plans[Plan.FREE] += 0", show) == "([1, 0], [1, 0])"


@pytest.mark.parametrize(
    "select",
    [
        lambda blog: blog.posts.index("at").range(stop=date(2030, 1, 1)),
        lambda blog: blog.posts.index("at").range("2030-01-01"),
        lambda blog: blog.posts.index("at").find(datetime(2030, 1, 1)),
        lambda blog: blog.posts.index("rank").find("1"),
        lambda blog: blog.posts.index("rank").find(Plain.ONE),
        lambda blog: blog.posts.index("tags").find(["a"]),
        lambda blog: blog.posts.index("tags", "rank").range(("a", "b")),
        lambda blog: blog.posts.range("1"),
        lambda blog: blog.pairs.find("a", datetime(2030, 1, 1, tzinfo=UTC)),
        lambda blog: blog.pairs.range(("a", date.min, 1)),
    ],
)
def test_a_bound_of_another_kind_raises(select):
    with pytest.raises(TypeError, match="expected"):
        select(Blog())


def test_a_cursor_of_another_order_is_rejected():
    blog = Blog()
    for _ in range(2):
        blog.add(Post(tags=["a"]))
    orders = [blog.posts, *map(blog.posts.index, ["at", "rank", "tags"])]

    for one in orders:
        cursor = one.range().page(1).cursor
        assert [key for key, _ in one.range().page(1, cursor).items] == [2]
        for other in [other for other in orders if other is not one]:
            with pytest.raises(Rejected, match="expected the cursor"):
                other.range().page(1, cursor)


def test_an_index_has_each_item_of_a_list_or_set_once():
    blog = Blog()
    blog.add(Post(2, tags=["a", "b", "a"], names=frozenset("xy")))
    blog.add(Post(1, tags=["b"]))
    blog.add(Post())

    assert [*blog.posts.index("tags").range().keys()] == [1, 1, 2]
    assert [*blog.posts.index("tags", "rank").find("b").keys()] == [2, 1]
    blog.posts[1].tags.remove("b")
    assert blog.posts.index("tags").find("b").count() == 1
    with pytest.raises(UniqueViolation, match="names"):
        blog.add(Post(names=frozenset("yz")))


async def test_an_index_on_items_is_built_from_existing_rows(tmp_path):
    tags = "tags: set[str] = dataclasses.field(default_factory=set)"
    await run(small_site(User=tags), tmp_path, "self.users[1] = User('', tags={'a', 'b'})")
    indexed = small_site(("= table()", "= table(indexes=['tags'])"), User=tags)

    assert await run(indexed, tmp_path, "", "self.users.index('tags').range().count()") == "2"


async def test_a_generated_key_is_never_used_again(tmp_path):
    async with node_of(Blog, tmp_path) as node:
        assert [await node.execute(Blog.add, Post()) for _ in range(2)] == [1, 2]
        await node.execute(Blog.remove, 2)
        with pytest.raises(Rejected):
            await node.execute(Blog.add, Post(), fails=True)
    async with node_of(Blog, tmp_path) as node:
        assert await node.execute(Blog.add, Post()) == 3
        await node.execute(Blog.remove, None)
        assert await node.execute(Blog.add, Post()) == 4
    with pytest.raises(TypeError, match="int keys"):
        Blog().pairs.next_key()


async def test_generated_keys_pass_those_that_were_given_and_survive_a_conversion(tmp_path):
    await run(small_site(), tmp_path, "self.users[7] = User(''); del self.users[7]")
    converted = small_site(more=version_2())

    assert await run(converted, tmp_path, "self.users.add(User(''))", "[*self.users]") == "[8]"


@pytest.mark.parametrize(
    "at",
    [
        datetime(2030, 3, 30, 9, tzinfo=ZoneInfo("Europe/Berlin")),
        datetime(2030, 10, 27, 2, 30, 0, 5, ZoneInfo("Europe/Berlin"), fold=1),
        datetime(2030, 11, 2, 9, tzinfo=ZoneInfo("America/Argentina/Buenos_Aires")),
    ],
)
async def test_a_named_zone_survives(tmp_path, at):
    async with node_of(Blog, tmp_path) as node:
        await node.execute(Blog.add, Post(at=at))
    async with node_of(Blog, tmp_path) as node:
        assert repr(await node.query(Blog.tomorrow, 1)) == repr(at + timedelta(days=1))
    blog = Blog()
    blog.add(Post(at=at))

    assert repr(blog.posts.index("at").find(at.astimezone(UTC)).first()[1].at) == repr(at)
