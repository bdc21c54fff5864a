"""The early compilation ignores errors, so only this test notices if pytest's private functions change."""

import sys
from types import SimpleNamespace

from _pytest.assertion import rewrite

from tests.support import bytecode


def test_a_process_compiles_its_share_in_the_form_that_pytest_reads(pytestconfig, monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    files = [tmp_path / "tests" / f"test_{number}.py" for number in range(4)]
    files[0].parent.mkdir()
    for file in files:
        file.write_text("assert 1 < 2\n")
    config = SimpleNamespace(
        workerinput={"workerid": "gw1", "workercount": 2},
        args_source=pytestconfig.ArgsSource.TESTPATHS,
        ArgsSource=pytestconfig.ArgsSource,
        rootpath=tmp_path,
        stash=pytestconfig.stash,
        getini=pytestconfig.getini,
    )
    bytecode.compile_own_share(config)
    assert [file for file in files if rewrite._read_pyc(file, bytecode.cache_of(file))] == files[1::2]
