"""The loop and the checker that the long runs share. A defect in them would let every such run pass."""

import random

import long_runs
import pytest
from long_runs import Deliveries, Options, evenly, fault_schedule, kill_under_load, report, run_cases


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        ([0, 1, 2], Deliveries(lost=[], unconfirmed=[], reordered=[], repeated=0)),
        ([0, 1, 0, 1, 2], Deliveries(lost=[], unconfirmed=[], reordered=[], repeated=2)),
        ([0, 2, 2], Deliveries(lost=[1], unconfirmed=[], reordered=[], repeated=1)),
        ([0, 2, 1], Deliveries(lost=[], unconfirmed=[], reordered=[1], repeated=0)),
        ([0, 1, 3], Deliveries(lost=[2], unconfirmed=[3], reordered=[], repeated=0)),
        ([], Deliveries(lost=[0, 1, 2], unconfirmed=[], reordered=[], repeated=0)),
    ],
)
def test_deliveries_of_three_confirmed_messages(seen, expected):
    assert Deliveries.of(range(3), seen) == expected
    assert expected.is_once_each == (sorted(seen) == [0, 1, 2])


def test_kills_fall_into_the_load_and_none_may_be_left_over():
    events = []

    def load(steps):
        for progress in steps:
            events.append(progress)
            yield progress

    kill_under_load(load([1, 3, 5, 7, 9]), evenly(2, 9), lambda number: events.append(f"kill {number}"))
    assert events == [1, 3, "kill 0", 5, 7, "kill 1", 9]
    with pytest.raises(AssertionError, match="after 1 of 2 kills"):
        kill_under_load(load([9]), evenly(2, 9), lambda _: None)


def test_a_miss_fails_the_run_after_its_last_case(monkeypatch, tmp_path):
    monkeypatch.setattr(long_runs, "MISSES", [])
    run_cases(["fast"], lambda name, _: report(name))
    with pytest.raises(SystemExit, match="^MISSED:\nslow$"):
        run_cases(["slow", "fast"], lambda name, _: report(name, name == "fast"), keep=tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["fast", "slow"]


def test_planned_faults_come_first_and_random_ones_follow_while_the_load_lasts():
    def faults(checks_under_load):
        answers = iter([True] * checks_under_load + [False])
        return list(fault_schedule(["full", "cut"], ["kill"], lambda: next(answers), random.Random(0)))

    assert faults(0) == ["full", "cut"]
    assert faults(2) == ["full", "cut", "kill", "kill"]


def test_an_option_has_the_type_of_its_default_and_the_help_shows_it():
    parser = Options("soak example", "")
    parser.add("--seconds", 1.0, "of the load")
    parser.add("--kills", 3)
    parser.add("--quick", False)
    parser.add_list("--cases", ["fast", "slow"])
    assert vars(parser.parse_args([])) == {"seconds": 1, "kills": 3, "quick": False, "cases": ["fast", "slow"]}
    given = parser.parse_args("--seconds 0.5 --kills 4 --quick --cases slow".split())
    assert vars(given) == {"seconds": 0.5, "kills": 4, "quick": True, "cases": ["slow"]}
    assert "of the load (default: 1.0)" in parser.format_help()
