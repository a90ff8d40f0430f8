"""A clean stop under load: what is stored has its receipt, so that nobody sends it again."""

import crash
import pytest

pytestmark = pytest.mark.long


def test_nothing_comes_twice_over_clean_stops():
    assert crash.main(["--stops", "6"]) == 0
