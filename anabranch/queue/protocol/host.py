"""What launched programs and the host (`anabranch up`) say to each other, outside any job's run.

A program stores a `Visit` under its own key, and publishes that key's suffix again and again while the visit lasts.
The launcher's visit says that a program is there. A script's visit has a `Request`, which the host answers.
Unknown fields are ignored, so that a later release may add some.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

REPEAT_S = 2.0  # between two signs of a visit
SILENT_S = 20.0  # after which a visit is over
IDLE = " idle"  # follows the published suffix while the program seems to hang
VISIT_BYTES = 256 * 1024


def _printable(text: str) -> str:
    """A member's text reaches the host's log and terminal."""
    return "".join(letter if letter.isprintable() else "?" for letter in text)


Text = Annotated[str, Field(max_length=400), AfterValidator(_printable)]
Count = Annotated[int, Field(ge=0, lt=2**63)]
Positive = Annotated[Count, Field(ge=1)]
Samples = dict[Text, tuple[list[int], str]]  # the shape and base64 float32 values of some tensors


class _Model(BaseModel):
    model_config = ConfigDict(frozen=True, ser_json_inf_nan="constants")


class Notice(_Model):
    """Says that a host serves this run."""

    first_job: Count  # the first job that is not finished


class Outline(_Model):
    """What a call of `train` would train (`workers/job/outline.py`)."""

    after: Count = 0  # the job that the same process has trained before
    steps: Positive
    batch: Positive  # examples per step on all devices
    devices: Positive = 1
    resumes: bool = False  # The weights come from a checkpoint.
    layout: Text = ""  # a digest of the trained tensors' names and shapes
    parameters: Count = 0  # that are trained
    trained: Samples = {}
    frozen: Samples = {}
    examples: Count | None = None  # None for a stream
    own_data: bool = False
    data: dict[Text, Text] = {}  # digests
    values: list[tuple[float, float]] = []  # mean and mean magnitude of the floats in some examples
    settings: dict[Text, Text] = {}  # in which the workers of one job must agree
    details: dict[Text, Text] = {}  # that may differ between the machines of one job, such as paths
    arguments: Text = ""  # a digest of the command line, which may be secret


class Request(_Model):
    outline: Outline
    member: Text  # the name under which the script joins
    first_job: Count | None = None  # from the notice that the launcher has read when it started
    again: bool = False  # Jobs that had finished by then are trained anew.
    allows_differences: bool = False


class Visit(_Model):
    launch: Text = ""  # identifies the launcher, if there is one
    machine: Text = ""
    label: Text = ""
    request: Request | None = None


class Answer(_Model):
    verdict: Literal["join", "wait", "refuse"]
    job: Count = 0
    run: Text = ""  # the name under which that job is served
    says: str = ""
    warns: bool = False
