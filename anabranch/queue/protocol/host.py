"""What launched programs and the host (`anabranch up`) say to each other, outside any job's run.

A program stores a `Visit` under its own key, and publishes that key's suffix again and again while the visit lasts.
The launcher's visit says that a program is there. A script's visit has a `AssignmentRequest`, which the host answers.
The launcher of `launch --on` stores an `Announcement` in the same way, but publishes on a channel of its own, so that
no host takes it for a waiting program.
"""

from __future__ import annotations

import json
import math
import re
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, FiniteFloat

REPEAT_S = 2.0  # between two signs of a visit
SILENT_S = 20.0  # after which a visit is over
IDLE = " idle"  # follows the published suffix while the program seems to hang
VISIT_BYTES = 1024 * 1024
TEXT_LENGTH = 400
MACHINES_ANNOUNCED = 200
FILES_ANNOUNCED = 10
FILES_LISTED = 30  # at the end of a launch
CURVES_ANNOUNCED = 12
CURVE_POINTS = 200
OUTLINE_REVISION = 1  # Raise it when a digest is computed differently. Release 0.7 wrote none.
#: Stands for a name that the host must not learn. It has the kind of thing, and keyed digests of its short and its
#: full name, as in "[an argument 5f0c19aa7be2d403]".
ALIAS = re.compile(r"\[([a-z' ]+) ([0-9a-f]{8})[0-9a-f]{8}\]")


def without_aliases(text: str) -> str:
    return ALIAS.sub(r"\1", text)


def _printable(text: str) -> str:
    """A member's text reaches the host's log and terminal."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)


def _shortened(text: str) -> str:
    if len(text) > TEXT_LENGTH:
        text = text[: TEXT_LENGTH - 1] + "…"
    return _printable(text)


def _duration(seconds: float) -> float:
    if not math.isfinite(seconds):
        return 0.0
    return max(0.0, seconds)


Text = Annotated[str, Field(max_length=TEXT_LENGTH), AfterValidator(_printable)]
ShortenedText = Annotated[str, AfterValidator(_shortened)]
Count = Annotated[int, Field(ge=0, lt=2**63)]
Positive = Annotated[Count, Field(ge=1)]
Samples = dict[Text, tuple[list[int], str]]  # the shape and base64 float32 values of some tensors


class _HostMessageBase(BaseModel):
    model_config = ConfigDict(frozen=True, ser_json_inf_nan="constants")

    def model_dump_json(self, **options: Any) -> str:
        """Keep infinities and NaN also with pydantic 2.5, which ignores that setting and would write `null`."""
        return json.dumps(self.model_dump(mode="json", **options), ensure_ascii=False, separators=(",", ":"))


class Notice(_HostMessageBase):
    """The host's notice that it serves this run, with its first unfinished job and the random seeds in use."""

    first_job: Count  # the first job that is not finished
    salt: Text = ""  # of the host's random draws (`launch/local/seeds.py`)
    draws: dict[int, Count] = {}  # of the latest jobs, by number
    running_draw: Count = 0  # of the job that has workers now
    spent_draws: list[Count] = []  # that no further launch gets.
    group_draws: dict[Text, Count] = {}  # by `Outline.draw_group`


#: A `word` is a positional argument that may only name the machine. Anything unexplained is a `value`.
Role = Literal["value", "word", "path", "machine"]


SIDE_INPUT = "#"  # begins the name of such an entry of `Outline.details` (`identity/side_inputs.py`)


class Input(_HostMessageBase):
    """One input of a script, for comparing scripts: an argument, a variable or an entry of a settings file."""

    name: Text
    digest: Text
    shown: Text = ""  # the value, if it is a flag or a short number; "#" once that is sealed
    role: Role = "value"
    sets: list[Text] = []  # the machine's settings that have this value
    file: Text = ""  # that has this entry
    content: Text = ""  # a digest of parts of the file that the value names


class Outline(_HostMessageBase):
    """A fingerprint of what a script would train, for matching it with a job. It is sealed before it is sent."""

    revision: Count = 0
    key: Text = ""  # identifies the key of its digests, once it is sealed (`identity/disclosure/outlines.py`)
    has_users_key: bool = False
    group: Text = ""  # `launch --group`
    draw: Count = 0  # from which the launch has seeded the program's generators
    draw_group: Text = ""  # a digest of the command and its group, which the launcher has keyed
    seeds_its_model: bool = False  # Other initial weights then do not come from another `draw`.
    after: Count = 0  # the job that the same process has finished before
    follows: Count = 0  # the job that the same launch has joined before
    forced: bool = False  # The user has overruled the comparison for this script.
    steps: Positive
    batch: Positive  # examples per step on all devices
    micro_batch: Count = 0
    adapts_batch: bool = False  # The trainer lowers it until it fits into memory.
    devices: Positive = 1
    platform: Text = ""  # a digest of the hardware, libraries and precision
    quantized: bool = False
    resumes: bool = False  # The weights come from a checkpoint.
    layout: Text = ""  # a digest of the trained tensors' names and shapes
    parameters: Count = 0  # that are trained
    trained: Samples = {}
    frozen: Samples = {}
    weights: Text = ""  # a digest of samples of all tensors
    examples: Count | None = None  # None for a stream
    own_data: bool = False
    data: dict[Text, Text] = {}  # digests
    values: list[tuple[float, float]] = []  # mean and mean magnitude of the floats in some examples
    sketches: dict[Text, list[float]] = {}  # of the data's floats
    losses: dict[Text, float] = {}  # by the examples that were probed
    settings: dict[Text, Text] = {}  # that the list of jobs shows
    configuration: dict[Text, Text] = {}  # all other settings
    details: dict[Text, Text] = {}  # the names of the script and its model, and digests of its side inputs
    code: dict[Text, Text] = {}  # digests, by module
    inputs: dict[Text, Input] = {}
    # Digests of what the training can read. "!" begins that of a number or choice which the project's code names,
    # "~" that of tensors, and "?" any other, which may also differ between two starts of one script.
    held: dict[Text, Text] = {}
    unchecked: list[Text] = []  # what could not be described
    ignored: list[Text] = []  # `launch --ignore`
    arguments: Text = ""  # a digest of the command line, which may be secret


class AssignmentRequest(_HostMessageBase):
    outline: Outline
    member: Text  # the name under which the script joins
    first_job: Count | None = None  # from the notice that the launcher has read when it started
    again: bool = False  # Jobs that had ended by then are trained anew.
    takes_over: bool = False  # A loop may still continue the current job, if the host has the weights of its pauses.
    job: Count = 0  # that the user has chosen
    joined: list[Count] = []  # the jobs that this launch has had
    finished: list[Count] = []  # those of them whose result it has received
    left: list[Count] = []  # those that this process has given up for another training, as a pruned trial
    allows_differences: bool = False


class Visit(_HostMessageBase):
    """The message by which a launcher or a script shows the host that it is present."""

    launch: Text = ""  # identifies the launcher, if there is one
    machine: Text = ""
    label: Text = ""
    request: AssignmentRequest | None = None


MachineStage = Literal[
    "checking", "installing", "sending", "waiting", "starting", "training", "fetching", "finished", "unused", "failed"
]


class MachineState(_HostMessageBase):
    """What the launcher of `launch --on` is doing with one machine."""

    name: ShortenedText
    state: MachineStage
    detail: ShortenedText = ""  # for people, such as "1.2 of 3.4 GB"
    seconds: Annotated[float, AfterValidator(_duration)] = 0.0  # in this state
    share: FiniteFloat | None = None  # of the examples that the launch's workers have trained

    def shown(self) -> dict[str, Any]:
        """Add the `words` with which the terminal, `status` and the page all describe the machine."""
        separator = ": " if self.state in ("unused", "failed") else " "
        return self.model_dump() | {"words": separator.join(filter(None, [self.state, self.detail]))}


class LaunchHeading(_HostMessageBase):
    """The names of a launch's project and host machine, for the top of the status page."""

    project: ShortenedText = ""  # the name of its folder
    host_on: ShortenedText = ""  # the host's machine, unless that is the launching one


class ScriptCurve(_HostMessageBase):
    """A scalar that the script has written for TensorBoard."""

    tag: ShortenedText
    folder: ShortenedText
    points: list[tuple[int, FiniteFloat]] = Field(max_length=CURVE_POINTS)  # steps and values


class ScriptCurves(_HostMessageBase):
    shown: list[ScriptCurve] = Field(default=[], max_length=CURVES_ANNOUNCED)
    omitted: Count = 0


class ScriptFile(_HostMessageBase):
    """A file that the script of a `launch --on` has saved."""

    name: ShortenedText
    size_bytes: Count
    age_s: Annotated[float, AfterValidator(_duration)]
    has_arrived: bool  # on the user's machine


class FetchedFile(_HostMessageBase):
    """A file that a launch has put into the user's project."""

    name: ShortenedText
    size_bytes: Count


LaunchOutcome = Literal["finished", "failed", "interrupted"]


class LaunchEnding(_HostMessageBase):
    """How a `launch --on` has ended. A launch's summary stores it, so its fields keep their names."""

    outcome: LaunchOutcome
    says: ShortenedText
    files: list[FetchedFile] = Field(default=[], max_length=FILES_LISTED)
    omitted_files: Count = 0


class Announcement(_HostMessageBase):
    """A launcher's report to the host on its machines, files and curves, for the status page."""

    OWNER: ClassVar[str] = "_launcher"  # names the key of a launcher without an invitation; no member has this name

    machines: list[MachineState] = Field(default=[], max_length=MACHINES_ANNOUNCED)
    #: Sent only to the launch's own host, whose suggested commands then name the run by this folder of the project.
    launch_folder: str = Field(default="", pattern=r"^(\.anabranch/[0-9]{1,18})?$")
    #: The newest first. These too are sent only to the launch's own host.
    script_files: list[ScriptFile] = Field(default=[], max_length=FILES_ANNOUNCED)
    heading: LaunchHeading | None = None
    script_curves: ScriptCurves | None = None  # They are large, so most announcements leave them as they are.
    ending: LaunchEnding | None = None  # Only the last one has it.


class Answer(_HostMessageBase):
    """The host's reply to a script that asks for its job: join, wait or be refused."""

    verdict: Literal["join", "wait", "refuse"]
    job: Count = 0
    run: Text = ""  # the name under which that job is served
    says: str = ""
    says_with_aliases: str = ""
    warns: bool = False
    has_compared: bool = False  # Otherwise the script compares itself with the job once it has joined.
