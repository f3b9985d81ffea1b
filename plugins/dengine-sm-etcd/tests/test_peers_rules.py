"""The rules of a keeper: in random runs of `peers_model.py`, and one by one."""

import os
from collections import Counter

import attrs
import pytest
from dengine_sm_etcd._peers import rules
from dengine_sm_etcd._peers.directory import Record
from dengine_sm_etcd._peers.greeting import Silence
from dengine_sm_etcd._peers.rules import Member, Step, Store, View, Wait, decide
from peers_model import FIVE, SECRET, THREE, World, greeting_of

SEEDS = range(150 * int(os.environ.get("DENGINE_SM_EFFORT", "1")))


def test_no_order_of_kills_and_wipes_gives_a_second_cluster_or_an_old_vote():
    steps = Counter()
    for seed in SEEDS:
        world = World(seed)
        world.run(world.kill, world.lose_wal, world.lose_record, world.wipe, *[world.remove] * 3)
        steps += world.steps

    assert min(steps[one] for one in {*Step, Store, Wait} - {Step.REFUSE}) > 20


@pytest.mark.slow
def test_without_a_new_code_no_order_of_kills_and_wipes_gives_a_second_cluster():
    founded = 0
    for seed in SEEDS[::2]:
        world = World(seed, init="")
        assert world.settle(world.kill, world.wipe) == (), seed

        world.run(world.kill, world.wipe, world.lose_record, *[world.found] * 4, steps=300)
        founded += bool(world.founders)

        for host in world.lists:
            world.wipe(host)
        world.code = world.code or "never shown"
        assert world.settle(world.found) == (), seed

    assert founded > 20


def test_found_on_several_hosts_gives_one_cluster():
    for seed in SEEDS[::5]:
        world = World(seed, init="")
        world.settle()

        world.found("b")
        world.found("c")

        assert world.settle(world.kill, world.found) == world.lists["a"], seed


def test_kills_alone_end_in_one_working_cluster_also_during_a_join():
    for seed in SEEDS[::3]:
        world = World(seed)
        assert world.settle(world.kill) == world.lists["a"], seed

        world.wipe("a")
        world.remove("a")
        assert world.settle(world.kill) == world.lists["a"], seed


def test_without_a_restore_no_keeper_refuses():
    for seed in SEEDS[::2]:
        world = World(seed)
        faults = world.kill, world.cut, world.fill, world.damage_counts
        for _ in range(2):
            assert world.settle(*faults) == world.lists["a"], seed


@pytest.mark.slow
def test_a_copy_of_any_stage_never_meets_another_member_in_any_order_of_starts():
    steps = Counter()
    for seed in SEEDS[::3]:
        world = World(seed)
        hosts = world.lists["a"]
        host = world.random.choice(hosts)
        world.advance(host)
        world.run(steps=world.random.randrange(150))
        copy = attrs.evolve(world.disks[host], is_restored=True)
        world.settle()

        for one in hosts:
            world.kill(one)
        world.disks[host] = copy
        for _ in range(world.random.randrange(20)):  # all others are silent meanwhile
            world.advance(host)
        assert {*world.settle(world.kill)} == {*hosts} - {host}, seed

        world.wipe(host)
        assert (world.remove(host), world.settle()) == ("", hosts), seed
        steps += world.steps

    assert steps[Step.REFUSE] > 20


def roll(world, hosts):
    for host in THREE:
        world.start(host, hosts)
        world.run(steps=30)


@pytest.mark.slow
def test_three_hosts_grow_to_five_and_shrink_again_under_faults():
    for seed in SEEDS[::5]:
        world = World(seed, THREE)
        faults = world.kill, world.cut, world.fill
        world.settle()
        world.start("d", FIVE)
        world.start("e", FIVE)
        assert world.settle(*faults) == THREE, seed

        roll(world, FIVE)
        assert world.settle(*faults) == FIVE, seed

        roll(world, THREE)
        for host in "de":
            world.settle(*faults)
            world.switch_off(host)
            assert world.remove(host) == "", seed
        assert world.settle(*faults) == tuple(sorted(world.members)) == THREE, seed


@pytest.mark.parametrize("is_growing", [True, False])
def test_the_list_of_five_repairs_a_disk_that_is_lost_among_four_voters(is_growing):
    for seed in SEEDS[::15]:
        world = World(seed, THREE if is_growing else FIVE)
        world.settle()
        roll(world, FIVE if is_growing else THREE)
        world.start("d", FIVE)
        world.settle()
        if not is_growing:
            world.switch_off("e")
            world.remove("e")
            world.wipe("e")

        world.wipe("c")
        assert "the list of five again" in world.remove("c"), seed

        world.start("e", FIVE)
        world.start("c", FIVE)
        world.settle(world.kill)
        assert (world.remove("c"), world.settle(world.kill)) == ("", FIVE), seed


def test_hosts_that_were_removed_at_the_same_time_all_join_again():
    for seed in SEEDS[::10]:
        world = World(seed, FIVE)
        world.settle()

        for host in world.random.sample(FIVE, 2):
            world.wipe(host)
            del world.members[host]

        assert world.settle(world.kill) == FIVE, seed


HOSTS = "a", "b", "c"
FOUNDERS = {"a": "old", "b": "b", "c": "c"}
TWO_VOTERS = {"b": Member(2, False), "c": Member(3, False)}


def record_of(host, **changes):
    return Record(host=host, disk_id=host, authorities=(SECRET,), **changes)


def view_of(c=None, has_wal=False, members=None, **own):
    others = {"b": greeting_of(record_of("b"), HOSTS), "c": c or greeting_of(record_of("c"), HOSTS)}
    record = record_of("a", **own)
    return View(
        record=record,
        has_wal=has_wal,
        hosts=HOSTS,
        etcd_minor=5,
        others=others,
        members=members,
        voting=(),
        codes=(),
        counts={"a": 5, "c": 5},
    )


def test_one_write_stores_the_founders_and_uses_up_the_init():
    founders = {"a": "a", "b": "b", "c": "c"}

    assert decide(view_of(init=SECRET)) == Store(record_of("a", founders=founders))


def test_learning_of_a_cluster_uses_up_the_init():
    view = view_of(greeting_of(record_of("c", founders=FOUNDERS), HOSTS), init=SECRET)

    assert decide(view) == Store(record_of("a", founders=FOUNDERS))


def test_a_copy_from_before_the_founding_gets_a_new_id():
    told = greeting_of(record_of("c", founders=FOUNDERS | {"a": "a"}), HOSTS)

    assert decide(view_of(told, init=SECRET)) is Step.RENEW


@pytest.mark.parametrize(
    ("reason", "view"),
    [
        ("none may found", view_of()),
        ("none may found", view_of(init="of a secret that was overwritten")),
        ("until c has founded", view_of(greeting_of(record_of("c", init=SECRET), HOSTS))),
        ("waits for c (down)", view_of(Silence("down"), init=SECRET)),
        ("lists differ", view_of(greeting_of(record_of("c"), ("a", "c", "d")), init=SECRET)),
        ("same minor release", view_of(greeting_of(record_of("c"), HOSTS, 6), init=SECRET)),
        ("no majority", view_of(founders=FOUNDERS)),
        ("remove URL a", view_of(founders=FOUNDERS, members=TWO_VOTERS | {"a": Member(1, False)})),
        ("are b,c,d", view_of(founders=FOUNDERS, members=TWO_VOTERS | {"d": Member(4, False)})),
        (
            "bring all hosts to 3.4 first",
            view_of(greeting_of(record_of("c"), HOSTS, 3, has_member=True), True, has_run=True),
        ),
    ],
)
def test_a_host_that_waits_says_why(reason, view):
    assert reason in decide(view).reason


def counting(has_member=True, **counts):
    """Return the greeting of the host c; `view_of` has stored 5 for both a and c."""
    record = record_of("c", founders=FOUNDERS)
    return greeting_of(record, HOSTS, has_member=has_member, counts=counts)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (counting(a=6, c=5), Step.REFUSE),
        (counting(a=6, c=5, has_member=False), Step.REFUSE),
        (counting(a=6, c=4), Step.REFUSE),
        (counting(a=5, c=5), Step.RESUME),
        (counting(old=9, c=5), Step.RESUME),
        (counting(a=5), Step.RESUME),
        (counting(), Step.RESUME),
        (counting(c=4, has_member=False), Step.RESUME),
        (Silence("its third port is closed"), Step.RESUME),
    ],
)
def test_only_a_higher_count_of_its_own_disk_id_makes_a_keeper_refuse(answer, expected):
    assert decide(view_of(answer, has_wal=True, has_run=True)) is expected


def test_a_keeper_judges_its_disk_after_a_renewal_and_before_any_wait():
    assert decide(view_of(counting(a=6), has_run=True)) is Step.RENEW
    assert decide(view_of(counting(a=6), founders=FOUNDERS)) is Step.REFUSE


def test_a_keeper_waits_for_a_host_whose_member_runs_on_an_old_copy():
    view = view_of(counting(c=4), has_wal=True, has_run=True)

    assert "until c has stopped its member" in decide(view).reason


def voters(hosts):
    return {host: Member(ord(host), False) for host in hosts}


def keepers_with(**lists):
    return {
        host: greeting_of(record_of(host, founders=FOUNDERS), hosts) if hosts else Silence("down")
        for host, hosts in lists.items()
    }


@pytest.mark.parametrize(
    ("members", "others", "expected"),
    [
        (voters("bcde"), keepers_with(b=THREE, c=None), "JOIN"),
        (voters("bcd"), keepers_with(b=FIVE, c=FIVE, d=None), "JOIN"),
        (voters("bcd"), keepers_with(b=FIVE, c=THREE, d=None, e=FIVE), "too few of their keepers"),
        (voters("bc"), keepers_with(b=FIVE, c=THREE), "too few of their keepers"),
        (voters("bcf"), keepers_with(b=FIVE, c=FIVE), "the list of five again"),
        (voters("bcd") | {"e": Member(9, True)}, keepers_with(b=FIVE, c=FIVE), "remove URL e"),
        (voters("bcd") | {"a": Member(9, True)}, keepers_with(b=FIVE, c=FIVE), "JOIN"),
    ],
)
def test_a_host_joins_with_a_list_that_it_completes_or_most_members_have(members, others, expected):
    view = attrs.evolve(view_of(founders=FOUNDERS), hosts=FIVE, members=members, others=others)

    assert expected in str(decide(view))


@pytest.mark.parametrize(
    ("hosts", "voting", "list_of_c", "is_allowed"),
    [
        (THREE, "abc", THREE, True),
        (THREE, "abcd", THREE, False),
        (THREE, "ab", THREE, False),
        (THREE, "abc", FIVE, False),
        (THREE, "abc", None, False),
        (FIVE, "abc", FIVE, False),
    ],
)
def test_a_fourth_voter_goes_only_if_the_other_three_are_ready(
    hosts, voting, list_of_c, is_allowed
):
    answers = keepers_with(a=hosts, b=hosts, c=list_of_c, d=None)

    obstacle = rules.obstacle_to_removal(
        "d", hosts=hosts, members=voters("abcd"), voting=voting, answers=answers
    )

    assert (obstacle == "") == is_allowed


CODE = rules.code_of({"a": "a", "b": "b", "c": "c"})


def test_the_code_follows_the_advice_to_check_the_volumes():
    before, after = decide(view_of()).reason.split(f"'dengine-sm peers found URL {CODE}'")

    assert ("the volumes first" in before, "an empty cluster" in after) == (True, True)


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (Silence("down"), "it needs c (down)"),
        (greeting_of(record_of("c"), FIVE), "the lists differ"),
        (greeting_of(record_of("c").renewed(), HOSTS), "present disks"),
        (greeting_of(record_of("c", founders=FOUNDERS), HOSTS), "c knows of a cluster"),
    ],
)
def test_found_takes_only_the_code_of_empty_disks_with_one_list(answer, expected):
    answers = {host: greeting_of(record_of(host), HOSTS) for host in HOSTS}

    assert rules.obstacle_to_code(CODE, HOSTS, answers) == ""
    assert expected in rules.obstacle_to_code(CODE, HOSTS, answers | {"c": answer})


def test_an_empty_disk_stores_the_founders_of_the_voting_hosts_before_it_joins():
    earlier = {"a": "x", "b": "y", "c": "c"}
    others = keepers_with(b=HOSTS) | {"c": greeting_of(record_of("c", founders=earlier), HOSTS)}
    view = attrs.evolve(view_of(founders=earlier, members=TWO_VOTERS), others=others, voting="b")
    adopted = record_of("a", founders=FOUNDERS)

    assert decide(view) == Store(adopted)
    assert decide(attrs.evolve(view, record=adopted)) is Step.JOIN
    assert "b and c vote with different" in decide(attrs.evolve(view, voting="bc")).reason
    assert "other founders on c," in rules.warning_on_founders(adopted, others)
