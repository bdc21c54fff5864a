"""The two comparisons, as the tests call them."""

from dataclasses import replace

import pytest

from tests.frontends.comparison import differences
from tests.frontends.comparison.runs import Script


def with_one_worker(options, folder, packages=""):
    script = Script(options, folder, packages)
    _expect_none(differences.of_one_worker(options, script.alone(), script.one_worker()), options, folder)


def with_a_fleet(options, folder, packages=""):
    if options.trainer == "lightning":  # See test_intended_differences.py.
        options = replace(options, skip=False)
    script = Script(options, folder, packages)
    alone = script.alone()
    order = script.one_worker() if differences.is_reshuffled(options) else alone
    _expect_none(differences.of_a_fleet(options, alone, order, *script.fleet()), options, folder)


def _expect_none(found, options, folder):
    for difference in found:
        pytest.fail(f"{options}\n{difference}\nThe records and logs are in {folder}", pytrace=False)
