"""The rounds and statistics that the benchmarks share."""

from measuring import in_turns, medians, p99


def test_each_round_begins_with_another_case_and_keeps_the_order_of_the_figures():
    turns = iter(range(9))
    rounds = [list(one.items()) for one in in_turns("abc", 3, lambda _: next(turns))]
    assert rounds == [
        [("a", 0), ("b", 1), ("c", 2)],
        [("a", 5), ("b", 3), ("c", 4)],
        [("a", 7), ("b", 8), ("c", 6)],
    ]


def test_medians_are_taken_by_column():
    assert medians([(1, 30), (9, 10), (2, 20)]) == [2, 20]


def test_p99_leaves_out_fewer_than_one_value_in_a_hundred():
    assert [p99(range(count, 0, -1)) for count in (1, 100, 101, 1000)] == [1, 100, 100, 991]
