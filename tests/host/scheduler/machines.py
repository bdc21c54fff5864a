"""Launches `stages.py` as `anabranch launch` does, but as a fork that has imported the trainers already."""

import json
import secrets
import subprocess
import sys
import threading
import urllib.request

from typer.testing import CliRunner

from anabranch._util.loops import run_async
from anabranch.checkpoints.listing import best_checkpoint
from anabranch.cli import app
from anabranch.frontends import ATTACH
from anabranch.hook.options import LaunchOptions
from anabranch.launch.local.launch import await_run
from anabranch.launch.local.presence import present
from anabranch.queue.client.url import RunUrl
from tests.support.wait import wait_until_sync
from tests.support.zygote import ForkedTrainer

SETTINGS = ["--set", "job.exact_epochs=true", "--set", "workers.heartbeat_s=1.5"]
LIMIT_S = 150


class Machine:
    def __init__(self, folder, url, name, stages, stack, **options):
        self.name, self._folder, where = name, folder, RunUrl.parse(url)
        member = where.invitation.name if where.invitation else name
        notice = run_async(await_run(where, LIMIT_S))
        launch = {"id": secrets.token_hex(8), "first_job": notice and notice.first_job, "wait_s": LIMIT_S}
        launch["ignore"] = ["2", "STAGES"]  # They have each machine's cues.
        environment = LaunchOptions(
            str(folder / f"{name}.started"), member, integration=ATTACH, **launch, **options
        ).environment(url)
        words = ["tests.frontends.comparison.launched", f"{__package__}.stages", str(folder), name]
        with (folder / f"{name}.log").open("w") as log:
            self.process = ForkedTrainer(
                [sys.executable, "-m", *words],
                env=environment | {"STAGES": json.dumps(stages)},
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

        def be_present():
            with present(where, member, "", launch["id"]):
                self.process.wait()

        self._launcher = threading.Thread(target=be_present)
        self._launcher.start()
        stack.callback(self._launcher.join)
        stack.callback(self.process.kill)

    @property
    def log(self):
        return (self._folder / f"{self.name}.log").read_text()

    def wait(self):
        self._launcher.join(LIMIT_S)
        return self.process.poll()

    def results(self):
        assert self.wait() == 0, f"{self.log}\n{(self._folder / 'up.log').read_text()}"
        return self.so_far()

    def so_far(self):
        path = self._folder / f"{self.name}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def await_training(self):
        wait_until_sync((self._folder / f"{self.name} trains").exists, f"{self.name} trains", LIMIT_S)


def command(*words):
    result = CliRunner().invoke(app, [str(word) for word in words])
    assert result.exit_code == 0, result.exception
    return result.stdout


def jobs_in(directory):
    return json.loads(command("jobs", directory, "--json"))


def from_page(run, route):
    with urllib.request.urlopen(f"{run.page}api/{route}", timeout=LIMIT_S) as answer:
        return json.load(answer)


def states(run):
    return {machine["name"]: machine["state"] for machine in from_page(run, "status")["host"]["machines"]}


def exported(directory, number, *, best=False):
    """The digest of a job's weights, as `stages.py` computes it."""
    from safetensors.torch import load_file

    from tests.host.scheduler.stages import digest

    folder = directory / "jobs" / str(number)
    out = directory.parent / f"export-{secrets.token_hex(4)}"
    command("export", best_checkpoint(folder).location if best else folder, out, "--format", "safetensors")
    return digest(load_file(out / "model.safetensors"))
