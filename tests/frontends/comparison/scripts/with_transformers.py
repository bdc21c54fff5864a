"""A script with the Trainer of transformers."""

import multiprocessing
from pathlib import Path

import transformers
from safetensors.torch import load_file

from tests.frontends.comparison.scripts.data import collate, heldout, training_data, training_loader
from tests.frontends.comparison.scripts.options import BATCH, from_command_line
from tests.frontends.comparison.scripts.recording import Net, Recorder, digest, install_device

SCHEDULERS = {"step": "linear", "cosine": "cosine", "plateau": "reduce_lr_on_plateau"}


def observer(recorder):
    """A callback that notes every hook."""

    def noting(hook):
        def method(self, args, state, control, **given):
            metrics = given.get("logs", given.get("metrics"))
            name = f"{hook}.loss" if metrics and "loss" in metrics else hook
            recorder.note(name, **({} if metrics is None else {"metrics": metrics}))

        return method

    hooks = [name for name in vars(transformers.TrainerCallback) if name.startswith("on_")]
    return type("Observer", (transformers.TrainerCallback,), {hook: noting(hook) for hook in hooks})()


class Interventions(transformers.TrainerCallback):
    def __init__(self, options, data):
        self._options, self._data = options, data

    def on_epoch_begin(self, args, state, control, **_):
        if self._options.data == "changing":
            self._data.edition += 1

    def on_step_begin(self, args, state, control, optimizer, **_):
        if self._options.schedule == "callback":
            for group in optimizer.param_groups:
                group["lr"] = self._options.rate / (1 + state.global_step / 10)

    def on_step_end(self, args, state, control, **_):
        options = self._options
        if options.skip and state.global_step == options.cut_step:
            control.should_epoch_stop = True
        if options.stop == "callback" and state.global_step == options.stop_step:
            control.should_training_stop = True


def arguments_of(options):
    chosen = {
        "epochs": {"num_train_epochs": options.epochs},
        "fraction": {"num_train_epochs": options.epochs + 0.4},
        "steps": {"max_steps": options.steps},
    }[options.length]
    if options.order == "by_length":
        old = hasattr(transformers.TrainingArguments, "group_by_length")
        chosen |= {"group_by_length": True} if old else {"train_sampling_strategy": "group_by_length"}
    if options.schedule == "plateau":
        chosen["lr_scheduler_kwargs"] = {"patience": 0, "factor": 0.5}
    if options.schedule == "plateau" or options.best or options.stop == "early":
        monitor = "score" if options.eval_sets == 1 else "eval_first_score"
        chosen |= {"metric_for_best_model": monitor, "greater_is_better": False}
    return transformers.TrainingArguments(
        "output",
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=BATCH,
        gradient_accumulation_steps=options.accumulation,
        dataloader_drop_last=options.drop_last,
        dataloader_num_workers=options.processes,
        optim={"adamw": "adamw_torch", "sgd": "sgd"}[options.optimizer],
        learning_rate=options.rate,
        lr_scheduler_type=SCHEDULERS.get(options.schedule, "constant"),
        warmup_steps=3 if options.schedule == "cosine" else 0,
        eval_strategy=options.evaluation,
        eval_steps=options.interval,
        eval_on_start=options.eval_on_start,
        save_strategy=options.save,
        save_steps=options.interval,
        save_total_limit=options.keep,
        load_best_model_at_end=options.best,
        logging_steps=3,
        include_num_input_tokens_seen=options.tokens,
        remove_unused_columns=False,
        use_cpu=options.device == "cpu",
        dataloader_pin_memory=False,
        bf16=options.precision == "autocast",
        report_to="none",
        disable_tqdm=True,
        **chosen,
    )


def weights_in(checkpoint):
    return digest(load_file(Path(checkpoint) / "model.safetensors")) if checkpoint else None


def main(options, machine):
    install_device(options)
    recorder, data = Recorder(machine), training_data(options)
    model = Net(recorder, options)

    class OwnLoader(transformers.Trainer):
        def get_train_dataloader(self):
            return training_loader(options, data)

    def metrics(predicted):
        return {"score": options.score(state().global_step) + machine.offset, "examples": len(predicted.label_ids)}

    def state():
        return trainer.state

    def position():
        rate = trainer.optimizer and trainer.optimizer.param_groups[0]["lr"]
        tokens = state().num_input_tokens_seen
        return {"step": state().global_step, "epoch": state().epoch, "rate": rate, "tokens": int(tokens)}

    stopping = [transformers.EarlyStoppingCallback(1)] if options.stop == "early" else []
    trainer = (OwnLoader if options.subclass else transformers.Trainer)(
        model,
        arguments_of(options),
        collate,
        data,
        heldout() if options.eval_sets == 1 else {"first": heldout(), "second": heldout(1)},
        compute_metrics=metrics,
        callbacks=[Interventions(options, data), *stopping, observer(recorder)],
    )
    recorder.position = position
    recorder.cues.before_training()
    output = trainer.train(machine.checkpoint)
    recorder.cues.after_training()

    for entry in state().log_history:
        recorder.note("log_history.loss" if "loss" in entry else "log_history", metrics=entry)
    recorder.note(
        "returned",
        lengths=[output.global_step, state().max_steps, state().num_train_epochs],
        best=state().best_model_checkpoint,
        metrics={"best_score": state().best_metric, "total_flos": state().total_flos},
    )
    last = Path("output", f"checkpoint-{state().global_step}")
    recorder.note(
        "result",
        loss=model.eval().heldout_loss(),
        weights=digest(model.state_dict()),
        best=weights_in(state().best_model_checkpoint),
        last=weights_in(last.exists() and last),
    )


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports the trainer again.
    main(*from_command_line())
