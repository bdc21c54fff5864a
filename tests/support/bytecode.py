"""Lets xdist's processes divide the compilation of the test files between them.

Pytest rewrites the assertions of each file, and caches the result. In a fresh clone, all processes reach each file at
the same time, so each would compile all of them.
"""

import sys
from contextlib import suppress

from _pytest.assertion import rewrite


def compile_own_share(config):
    worker = getattr(config, "workerinput", None)
    if worker is None or config.args_source is not config.ArgsSource.TESTPATHS or sys.dont_write_bytecode:
        return
    files = sorted((config.rootpath / "tests").rglob("test_*.py"))
    number = int(worker["workerid"].removeprefix("gw"))
    for file in files[number :: worker["workercount"]]:
        with suppress(Exception):  # The collection then compiles this file itself, and reports what is wrong with it.
            _compile(file, config)


def cache_of(file):
    return rewrite.get_cache_dir(file) / f"{file.stem}{rewrite.PYC_TAIL}"


def _compile(file, config):
    cached = cache_of(file)
    if not cached.exists():
        cached.parent.mkdir(parents=True, exist_ok=True)
        stamp, code = rewrite._rewrite_test(file, config)
        rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, cached)
