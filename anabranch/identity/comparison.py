"""The one comparison of a script with a job. The host calls it, or else the worker. It needs no torch.

What a script *does* is compared directly: its code, model, data, settings and loss. What it was *given*, such as an
argument, may differ only with evidence that the training cannot depend on it. Both outlines are sealed, so most
names are aliases, and values can be told apart but not shown.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from anabranch.inspection.machine import SCRIPT, plain_name
from anabranch.queue.protocol.host import ALIAS, SIDE_INPUT, Input, Outline
from anabranch.workers.model.samples import are_two_draws, unequal

#: - `experiment`: the script would train another model.
#: - `doubt`: it may be a worker of the job, but a job that ended before its launch is trained again.
#: - `unchecked`: likewise, although nothing was seen to differ.
Kind = Literal["experiment", "doubt", "unchecked"]
Aspect = Literal["stage", "model", "data", "size", "setting", "code", "input", "value"]
#: What an input that differs is:
#: - `ignored`, `machine`, `path`: excused by the user, an option of the machine, or a path on both sides.
#: - `file`: an entry of a settings file that only one side has read.
#: - `label`: a positional word that leaves the loss the same.
#: - `place`: a path on only one side, or the name of the output folder. It may also switch something on.
#: - `value`: anything else.
_Cause = Literal["ignored", "machine", "path", "file", "label", "place", "value"]

LENGTH_TOLERANCE = 0.05  # An epoch's last batch is rounded up, and its size depends on the number of devices.
# Tolerances are relative. They are wider between platforms, whose decoders, kernels and precisions differ.
DATA_TOLERANCE = 1e-6
DATA_TOLERANCE_BETWEEN_PLATFORMS = 0.01
LOSS_TOLERANCE = 1e-4
LOSS_TOLERANCE_BETWEEN_PLATFORMS = 0.03
MAX_NAMED_DIFFERENCES = 3  # differences in a message
OF_THE_DATASET = "the dataset's "
WHOLE_FILE = "the content of a file"

_OF_DATA = {
    "split": "the dataset is another split than that of JOB",
    "order": "the sampler draws the examples in another order than in JOB",
    "stream": "the stream begins with other examples than in JOB",
}


@dataclass(frozen=True)
class ScriptDifference:
    """One difference between a script and a job's. Programs decide by the other fields, never by the `text`."""

    kind: Kind
    aspect: Aspect
    text: str
    is_reordering: bool = False  # The dataset has the same rows in another order.


def differences(ours: Outline, theirs: Outline, job: str) -> list[ScriptDifference]:
    """Compare a script with a script of `job`, such as "job 3". The decisive differences come first."""
    found = sorted(_Comparison(ours, theirs).found, key=lambda difference: difference.kind != "experiment")
    # Each text has JOB in the place of the job's name.
    with_name = [replace(difference, text=job.join(difference.text.rsplit("JOB", 1))) for difference in found]
    return list(dict.fromkeys(with_name))


def decisive(found: Sequence[ScriptDifference]) -> list[ScriptDifference]:
    return [difference for difference in found if difference.kind == "experiment"]


def named(found: Sequence[ScriptDifference]) -> str:
    found = decisive(found) or found
    texts = [difference.text for difference in found[:MAX_NAMED_DIFFERENCES]]
    if len(found) > MAX_NAMED_DIFFERENCES:
        texts.append(f"and {len(found) - MAX_NAMED_DIFFERENCES} more")
    return "; ".join(texts)


def is_reordering(difference: ScriptDifference) -> bool:
    return difference.is_reordering


def remedy(found: Sequence[ScriptDifference]) -> str:
    """Say how a script that was meant to be a worker of the job becomes one, but never by ignoring its data."""
    aspects = {difference.aspect for difference in decisive(found)}
    if any(map(is_reordering, found)):
        return "Sort the list of files, as in sorted(os.listdir(folder)), and seed any shuffle"
    if "data" in aspects:
        return (
            "Workers need the same data in the same order: sort lists of files, and seed every generator that splits "
            "or shuffles. Only a site whose records no other site has passes --own-data"
        )
    if "model" in aspects:
        return "Workers need the same model, so copy its files and sort any list from which it is built"
    if aspects and aspects <= {"input", "value"}:
        return "If a value only suits this machine, pass its name to `anabranch launch --ignore`"
    return "If the difference is intended, set ANABRANCH_ALLOW_DIFFERENCES=1"


def short_name(name: str) -> str:
    """Return the name by which `launch --ignore` excuses a setting or variable, or the digest of that name."""
    alias = ALIAS.fullmatch(name)
    if alias:
        return alias[2]
    return plain_name(name.removesuffix(" (tensors)").rpartition("'s ")[2])


def other_inputs(ours: Outline, theirs: Outline) -> dict[str, tuple[Input | None, Input | None]]:
    """Return the inputs that differ, each as this script and as the job's has it."""
    differing = {}
    for name in ours.inputs | theirs.inputs:
        here = ours.inputs.get(name)
        there = theirs.inputs.get(name)
        if here is None or there is None or here.digest != there.digest or _are_other_files(here, there):
            differing[name] = (here, there)
    return differing


def _are_other_files(here: Input, there: Input) -> bool:
    return _are_known_to_differ(here.content, there.content)


def _are_known_to_differ(here: object, there: object) -> bool:
    """An empty digest or a size of 0 is unknown."""
    return bool(here) and bool(there) and here != there


def _changed(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> list[str]:
    """Whatever only one side describes is left out, as an option of a newer library is."""
    return [name for name, value in ours.items() if theirs.get(name, value) != value]


def _contrast(name: str, here: str, there: str) -> str:
    if not here or not there or "#" in (here[0], there[0]):
        return f"{name} differs from that of JOB"
    return f"{name} is {here} here and {there} in JOB"


class _Comparison:
    """Compares a script's outline with a job's, one aspect after another, and lists the differences in `found`.

    The order matters: a later aspect is judged by what the earlier ones have shown, such as unseeded weights.
    """

    def __init__(self, ours: Outline, theirs: Outline) -> None:
        self._ours = ours
        self._theirs = theirs
        self._ignored = {*ours.ignored, *theirs.ignored} - {""}
        self._is_current = ours.revision == theirs.revision > 0
        self._resumes = ours.resumes or theirs.resumes
        self._is_other_platform = ours.platform != theirs.platform or not ours.platform
        self._is_unseeded = False  # Some weights are another random draw.
        self._is_site = False  # Its data differs, as it may.
        self._has_same_loss = False
        self._has_same_values = False
        self.found = [*self._of_model(), *self._of_data(), *self._of_size(), *self._of_settings()]
        if self._is_current:
            self.found += self._of_code()
        else:
            self.found += self._of_older_outlines()
        if self._is_current and ours.key == theirs.key and not decisive(self.found):  # The rest would repeat it.
            of_loss = list(self._of_loss())
            self.found += [*self._of_inputs(), *of_loss]
        self.found = [*self._of_stage(), *self.found]
        if self._is_current:
            for what in dict.fromkeys([*ours.unchecked, *theirs.unchecked]):
                text = f"it was not possible to compare {what} with JOB"
                self.found.append(ScriptDifference("unchecked", "data", text))
            if not self.found:
                self.found += [ScriptDifference("unchecked", "input", text) for text in self._unproven()]

    def _unproven(self) -> Iterator[str]:
        """Name what may differ between a job's machines, although it may change what one machine trains alone."""
        ours = self._ours
        theirs = self._theirs
        for name in _changed(ours.details, theirs.details):
            if name == "libraries":
                yield "the installed libraries are not those of JOB"
            elif name.startswith(SIDE_INPUT):
                yield _contrast(name.removeprefix(SIDE_INPUT), "", "")
        if _are_known_to_differ(ours.micro_batch, theirs.micro_batch):
            yield _contrast("the micro-batch", f"{ours.micro_batch:,}", f"{theirs.micro_batch:,}")

    def _of_stage(self) -> Iterator[ScriptDifference]:
        """A machine that skips the folds whose results exist comes to the same training as another stage."""
        after = self._ours.after
        if after != self._theirs.after:
            if after:
                text = f"next stage after job {after}"
            else:
                text = "first stage, unlike JOB"
            is_same = self._has_same_values and not (self.found or self._resumes or (after and self._is_unseeded))
            yield ScriptDifference("doubt" if is_same else "experiment", "stage", f"it is the script's {text}")

    def _of_model(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        if ours.layout != theirs.layout:  # A checkpoint may have unfrozen layers.
            counts = f"{ours.parameters:,} trained parameters here and {theirs.parameters:,} in JOB"
            yield ScriptDifference(
                "doubt" if self._resumes else "experiment", "model", f"the model has other tensors: {counts}"
            )
            return
        is_quantized = ours.quantized != theirs.quantized
        if is_quantized:
            yield ScriptDifference("doubt", "model", "the base model is quantized either here or in JOB")
        frozen = {name: is_quantized or are_two_draws(a, b) for name, a, b in unequal(ours.frozen, theirs.frozen)}
        if frozen:
            name = min(frozen, key=frozen.__getitem__)  # A tensor that is no random draw comes first.
            is_renamed = "model" in _changed(ours.details, theirs.details) and 2 * len(frozen) > len(ours.frozen)
            # Joining shares a small random layer, or refuses it.
            kind: Kind = "doubt" if frozen[name] and (is_quantized or not is_renamed) else "experiment"
            yield ScriptDifference(kind, "model", f"the frozen weights are not those of JOB, as in {name}")
        trained = {name: are_two_draws(a, b) for name, a, b in unequal(ours.trained, theirs.trained)}
        # This digest also covers the tensors beyond the samples.
        is_redrawn = _are_known_to_differ(ours.weights, theirs.weights) and not self._is_other_platform
        self._is_unseeded = bool(trained or frozen or is_redrawn) and not self._resumes
        if self._resumes:
            if trained and (not ours.resumes or ours.arguments != theirs.arguments):
                yield ScriptDifference(
                    "unchecked", "model", "it does not begin with the weights with which JOB began"
                )
        elif name := next((name for name, is_draw in trained.items() if not is_draw), ""):
            yield ScriptDifference("experiment", "model", f"the initial weights are not those of JOB, as in {name}")

    def _of_data(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        common = ours.sketches.keys() & theirs.sketches.keys()
        distance = max((_distance(ours.sketches[name], theirs.sketches[name]) for name in common), default=0.0)
        unused = ("any row", "content") if self._is_current else ("any row",)
        changed = [name for name in _changed(ours.data, theirs.data) if not name.startswith(unused)]
        has_other_source = "source" in _changed(ours.details, theirs.details)
        has_close_values = self._is_current or has_other_source or are_close(ours.values, theirs.values)
        tolerance = DATA_TOLERANCE_BETWEEN_PLATFORMS if self._is_other_platform else DATA_TOLERANCE
        kind: Kind = "experiment"
        is_reordering = False
        if ours.examples != theirs.examples:
            text = _contrast("the dataset", _size_of_dataset(ours), _size_of_dataset(theirs))
        elif changed or distance > tolerance or not has_close_values:
            texts = [text for word, text in _OF_DATA.items() if any(word in name for name in changed)]
            equal_digests = ours.data.items() & theirs.data.items()
            if texts:
                text = texts[0]
            elif any(name.startswith("any row") for name, _ in equal_digests):
                is_reordering = True
                text = "the dataset has the same rows in another order than in JOB"
            else:
                text = "the dataset has other values than that of JOB"
        elif distance > DATA_TOLERANCE:
            kind = "doubt"
            text = f"the dataset's values differ from those of JOB by {100 * distance:.2g} %"
        else:
            self._is_site = (ours.own_data or theirs.own_data) and bool(ours.unchecked or theirs.unchecked)
            return
        self._is_site = ours.own_data or theirs.own_data
        if self._is_site:
            kind = "doubt"
        yield ScriptDifference(kind, "data", text, is_reordering)

    def _of_size(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        has_adapted = ours.adapts_batch and ours.batch != theirs.batch
        kind: Kind = "doubt" if self._is_site or has_adapted else "experiment"
        has_same_micro_batch = theirs.micro_batch in (0, ours.micro_batch)  # An older outline has 0.
        is_alike = ours.batch == theirs.batch and ours.devices == theirs.devices and has_same_micro_batch
        examples = ours.steps * ours.batch, theirs.steps * theirs.batch
        rounding = max(ours.batch, theirs.batch) / (ours.examples or math.inf)
        if is_alike:
            tolerance = 0.0
        else:
            tolerance = max(LENGTH_TOLERANCE, min(rounding, 0.2))
        if ours.steps != theirs.steps and not math.isclose(*examples, rel_tol=tolerance):
            yield ScriptDifference(
                kind, "size", _contrast("the length", f"{ours.steps:,} steps", f"{theirs.steps:,}")
            )
        if ours.batch != theirs.batch and ours.batch * theirs.devices != theirs.batch * ours.devices:
            yield ScriptDifference(kind, "size", _contrast("the batch", f"{ours.batch:,}", f"{theirs.batch:,}"))
        here = ours.micro_batch * ours.devices
        there = theirs.micro_batch * theirs.devices
        are_streams = ours.examples is None and theirs.examples is None
        if are_streams and _are_known_to_differ(here, there):  # A job deals a stream's micro-batches out whole.
            yield ScriptDifference(
                kind, "size", _contrast("the stream's micro-batch on all devices", f"{here:,}", f"{there:,}")
            )

    def _of_settings(self) -> Iterator[ScriptDifference]:
        ours = self._ours.settings
        theirs = self._theirs.settings
        if self._is_current:
            ours = self._ours.configuration | ours
            theirs = self._theirs.configuration | theirs
        for name in _changed(ours, theirs):
            if short_name(name) not in self._ignored:
                is_scaled = name.startswith(("learning rate", "learning_rate", "lr")) and self._scales_its_rate()
                is_excused = is_scaled or (name == "seed" and self._is_site)
                text = _contrast(name, ours[name], theirs[name])
                yield ScriptDifference("doubt" if is_excused else "experiment", "setting", text)

    def _scales_its_rate(self) -> bool:
        """Whether the learning rate follows the number of GPUs, or its square root."""
        devices = self._ours.devices / self._theirs.devices
        try:
            name = next(name for name in self._ours.settings if name.startswith("learning rate"))
            rates = float(self._ours.settings[name]) / float(self._theirs.settings[name])
        except StopIteration, KeyError, ValueError, ZeroDivisionError:
            return False
        return devices != 1 and any(math.isclose(rates, devices**power, rel_tol=0.01) for power in (0.5, 1))

    def _of_older_outlines(self) -> Iterator[ScriptDifference]:
        if "source" in _changed(self._ours.details, self._theirs.details):
            yield ScriptDifference("experiment", "code", "the script's text is not that of JOB")
        if self._ours.arguments != self._theirs.arguments:
            yield ScriptDifference("doubt", "input", "the script's arguments are not those of JOB")
        # Release 0.7 has recorded the script, its arguments and a sample of the data, and nothing else.
        has_more = len(self._ours.code) > 1 or not all("an argument" in name for name in self._ours.inputs)
        has_sample = any(name.startswith("content") for name in self._ours.data)
        if has_more or (self._ours.revision != self._theirs.revision and not has_sample):
            yield ScriptDifference("unchecked", "code", "an earlier release has recorded too little about JOB")

    def _of_code(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        if ours.key != theirs.key:  # Nothing that is keyed can be compared.
            what = "the code of the script"
            if ours.has_users_key or theirs.has_users_key:
                what += " or ANABRANCH_KEY"
            yield ScriptDifference(
                "doubt" if SCRIPT in self._ignored else "experiment", "code", f"{what} is not that of JOB"
            )
        for name in _changed(ours.code, theirs.code):
            if name != SCRIPT and short_name(name) not in self._ignored:
                yield ScriptDifference("experiment", "code", f"the code of {name} is not that of JOB")

    def _of_loss(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        if self._resumes or self._is_site or ours.quantized != theirs.quantized:
            return
        tolerance = LOSS_TOLERANCE_BETWEEN_PLATFORMS if self._is_other_platform else LOSS_TOLERANCE
        for name in ours.losses.keys() & theirs.losses.keys():
            here = ours.losses[name]
            there = theirs.losses[name]
            self._has_same_loss = math.isclose(here, there, rel_tol=tolerance)
            if not self._has_same_loss and not self._is_unseeded:
                text = _contrast("the loss on the same examples", f"{here:.5g}", f"{there:.5g}")
                # Another device draws other noise, as for diffusion, and a later stage begins with a worker's state.
                is_excused = self._is_other_platform or bool(ours.after)
                yield ScriptDifference("doubt" if is_excused else "experiment", "value", text)

    # --- what the script was given ------------------------------------------------------------------------

    def _role(self, here: Input | None, there: Input | None) -> _Cause:
        given = [side for side in (here, there) if side is not None]
        roles = {entry.role for entry in given}
        first = given[0]
        if here and there:
            sets = set(here.sets) & set(there.sets)
        else:
            sets = set()
        if self._ignored & {short_name(first.name), first.file}:
            return "ignored"
        if here and there and here.content and there.content:
            if _are_other_files(here, there) and not self._resumes:
                return "value"
            return "path"
        if roles == {"path"} and (len(given) == 2 or self._resumes or "local" in first.sets):
            return "path"
        if ("machine" in roles and roles <= {"machine", "path"}) or sets - {"output"}:
            return "machine"
        files = ({entry.file for entry in side.inputs.values()} for side in (self._ours, self._theirs))
        if first.file and not all(first.file in names for names in files):
            return "machine" if self._resumes else "file"
        is_probed = self._has_same_loss or (self._resumes and bool(self._ours.losses))
        if roles == {"word"} and len(given) == 2 and is_probed:
            return "label"
        if "path" in roles or (sets and not first.shown):
            return "place"
        return "value"

    def _of_inputs(self) -> Iterator[ScriptDifference]:
        ours = self._ours
        theirs = self._theirs
        inputs = other_inputs(ours, theirs)
        roles = {name: self._role(*pair) for name, pair in inputs.items()}
        excused = {
            (a.digest, b.digest)
            for name, (a, b) in inputs.items()
            if a and b and roles[name] in ("ignored", "machine", "label")
        }
        other_values = self._other_values(excused)
        self._has_same_values = not other_values
        if self._is_other_platform or self._is_unseeded:  # Tensors, whose grade is "~", then differ anyway.
            grades = "!"
        else:
            grades = "!~"
        significant = {name: grade for name, grade in other_values.items() if grade in grades}
        # A value can also have seeded the weights, chosen examples that were not read, or imported a patch.
        is_unproven = (
            self._is_unseeded or bool(ours.unchecked or theirs.unchecked) or ours.code.keys() != theirs.code.keys()
        )
        is_one_launch = bool(ours.group) and ours.group == theirs.group
        if is_one_launch:  # Its workers are told apart only on evidence.
            is_unproven = self._is_unseeded and (ours.draw == theirs.draw or ours.seeds_its_model)
        for name, pair in inputs.items():
            if pair[0] is None:
                text = f"{name} is not given here, unlike in JOB"
            else:
                text = _contrast(name, "", "")
            may_matter = False
            if roles[name] == "value":
                may_matter = bool(other_values) or (is_unproven and not self._is_site)
            elif roles[name] == "place":
                may_matter = bool(significant)
            if may_matter:
                yield ScriptDifference("experiment", "input", text)
            elif roles[name] == "label" or (is_one_launch and roles[name] == "value" and "an argument" in name):
                yield ScriptDifference("doubt", "input", text)
        if {"value", "place", "ignored"}.isdisjoint(roles.values()) and not self._resumes:
            yield from self._of_unexplained(significant, set(roles.values()))

    def _of_unexplained(self, other_values: Mapping[str, str], causes: set[_Cause]) -> Iterator[ScriptDifference]:
        """Judge values that differ although no input could be blamed, such as a random draw."""
        ours = self._ours
        theirs = self._theirs
        is_other_machine = (ours.devices, ours.micro_batch) != (theirs.devices, theirs.micro_batch) or self._is_site
        is_other_machine |= self._is_other_platform or ("machine" in causes and "file" not in causes)
        for name, grade in other_values.items():
            is_named = grade == "!" and name in ours.held and name in theirs.held
            is_certain = (is_named or causes & {"path", "file"}) and not is_other_machine and not ours.after
            text = f"the value of {name} differs from that in JOB"
            yield ScriptDifference("experiment" if is_certain else "doubt", "value", text)

    def _other_values(self, excused: set[tuple[str, str]]) -> dict[str, str]:
        """Return the grade of each held value that differs, unless it only repeats an `excused` pair of inputs."""
        ours = self._ours.held
        theirs = self._theirs.held
        found = {}
        for name in ours | theirs:
            here = ours.get(name, "")
            there = theirs.get(name, "")
            is_ignored = short_name(name) in self._ignored
            is_own_data = self._is_site and OF_THE_DATASET in name
            if here[1:] != there[1:] and (here[1:], there[1:]) not in excused and not is_ignored and not is_own_data:
                if len({*here[:1], *there[:1]}) == 1:
                    found[name] = (here or there)[0]
                else:
                    found[name] = "?"
        return {name: grade for name, grade in found.items() if grade == "!" or not self._is_site}


def _size_of_dataset(outline: Outline) -> str:
    if outline.examples is None:
        return "a stream"
    return f"{outline.examples:,} examples"


def _distance(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Estimate the relative distance of two sets of floats from their sketches."""
    if len(ours) != len(theirs) or not ours:
        return math.inf
    return math.dist(ours, theirs) / math.sqrt(len(ours)) / max(ours[0], theirs[0], 1e-30)


def are_close(ours: Sequence[Sequence[float]], theirs: Sequence[Sequence[float]]) -> bool:
    """Compare the means and mean magnitudes of two machines' floats. Without any, nothing is known to differ."""
    if not (ours and theirs):
        return True
    return len(ours) == len(theirs) and all(
        abs(a - b) <= DATA_TOLERANCE_BETWEEN_PLATFORMS * here[1] + 1e-9
        for here, there in zip(ours, theirs, strict=True)
        for a, b in zip(here, there, strict=True)
    )
