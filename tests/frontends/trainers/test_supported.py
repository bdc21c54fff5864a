"""A worker warns only about a trainer that lacks what the integrations use, or about a new major version."""

import pytest
import pytorch_lightning as lightning
import transformers

from anabranch.errors import UsageError
from anabranch.frontends.trainers.supported import SUPPORTED, check_library
from tests.support.training.job_scripts import Net

pytestmark = pytest.mark.filterwarnings("ignore")  # of the trainers


@pytest.fixture
def trainers(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # Lightning sets that for good.
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to="none")
    of_lightning = lightning.Trainer(accelerator="cpu", default_root_dir=tmp_path, logger=False)
    of_lightning.strategy.connect(lightning.LightningModule())
    return {"transformers": transformers.Trainer(Net(), arguments), "lightning": of_lightning}


def warnings_of(caplog):
    return [record.message for record in caplog.records if record.name == "anabranch.worker"]


@pytest.mark.parametrize(("name", "module"), [("transformers", transformers), ("lightning", lightning)])
def test_only_a_new_major_version_of_a_complete_trainer_gets_a_warning(name, module, trainers, caplog):
    major, minor = SUPPORTED[name].newest
    assert module.__version__.startswith(f"{major}.{minor}."), "the tests run the release that the docs name"
    check_library(name, module.__version__, trainers[name])
    check_library(name, f"{major}.{minor + 10}.0.dev0", trainers[name])
    assert warnings_of(caplog) == []
    check_library(name, f"{major + 1}.0.0", trainers[name])
    [warning] = warnings_of(caplog)
    assert f"{name} {major + 1}.0.0 is a newer major version" in warning


def test_missing_attributes_are_named(trainers, caplog):
    trainer = trainers["lightning"]
    del trainer._checkpoint_connector
    del trainer.fit_loop.epoch_loop._batches_that_stepped
    check_library("lightning", lightning.__version__, trainer)
    [warning] = warnings_of(caplog)
    assert "lacks _checkpoint_connector, fit_loop.epoch_loop._batches_that_stepped, which" in warning


def test_an_older_release_is_refused():
    with pytest.raises(UsageError, match=r"install a release from 4\.56 to"):
        check_library("transformers", "4.9.2", trainer=None)
