"""`python tracked_loop.py plain|accelerate`: an unchanged loop that logs to both W&B and MLflow."""

import sys

import mlflow
import unchanged_loops as loops
import wandb

machine = loops.machine = loops.Machine()
model, optimizer, loader = loops.usual()


def batches():
    for _ in range(3):
        yield from loader
        loops.evaluate(model)


def plain():
    """It gives no steps, and lets its first metric open MLflow's run."""
    mlflow.set_experiment("project")
    with wandb.init(project="project", config={"rate": 0.01}) as run:
        folder = run.dir
        wandb.define_metric("number", summary="last")
        for number, batch in enumerate(batches()):
            loops.step(model, optimizer, batch)
            wandb.log({"number": number})
            mlflow.log_metric("number", number)
        add_results()
        assert wandb.init() is run
        assert (run.dir, run.step, run.summary["writer"]) == (folder, 90, machine.name)
    mlflow.end_run()


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, log_with=["wandb", "mlflow"])
    accelerator.init_trackers("project", {"rate": 0.01})
    for number, batch in enumerate(batches()):
        loops.step(model, optimizer, batch)
        accelerator.log({"number": number}, step=number)
    add_results()
    accelerator.end_training()


def add_results():
    if machine.quirks.get("fails_at_end"):
        machine.wait_for("b.ended")
        raise MemoryError
    wandb.summary["writer"] = machine.name
    wandb.config.update({"epochs": 3})
    wandb.run.tags += ("done",)
    loops.save(model)
    mlflow.log_artifact(machine.folder / f"{machine.name}.pt")
    mlflow.set_tag("writer", machine.name)


globals()[sys.argv[1]]()
assert wandb.run is None
(machine.folder / f"{machine.name}.ended").touch()
