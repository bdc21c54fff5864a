"""The constants of the rules that choose the sync interval H, the workers' parts of the batch, and the spares.

None of these values has been measured on a GPU. They come from trials on CPUs and from simulations
(`benchmarks/quality/README.md`), and they influence each other. docs/design/algorithm.md states the rules.

Old journals must replay with the old values. To change one, keep it under a second name, raise `state.REVISION`, and
choose between the two by `State.revision`, as `inner_steps.py` does for `STALE_UPDATE_VALUES`.

H counts a worker's steps between two versions of a fragment, and a *sync period* is the time of H steps.
"""

from __future__ import annotations

from typing import NamedTuple

# --- the model of a job's speed-up at equal loss (`job/equal_loss.py`) --------------------------------------

#: The model's coefficient `drift`, without a unit, as it fits the trials best. It decides how short H should be.
TYPICAL_DRIFT = 0.2
#: The coefficient under which hardly any trial did worse. It decides wherever the model's quality is at stake.
CAUTIOUS_DRIFT = 1.4
#: Transfers of a whole update that follow a job's last step: first the updates in transit, then the remaining ones.
FINAL_TRANSFERS = 2

# --- the usual H (`rounds/inner_steps.py`) ------------------------------------------------------------------

#: The values of H to choose from, in steps: 8, 12, 16, 24, …
H_CHOICES = tuple(steps for power in range(3, 13) for steps in (2**power, 3 * 2 ** (power - 1)))
#: Sync periods between two checks of H, in which the averages settle.
H_SETTLING_PERIODS = 4
#: Consecutive checks that must favor a smaller H, because the duration of rounds varies.
H_CHECKS_TO_LOWER = 4
#: H falls only if rounds could take this many times as long, so that the next slow ones do not raise it again.
H_HEADROOM_TO_LOWER = 1.5
#: The smallest factor by which a new run raises H, because its first measurements are noisy.
H_MIN_EARLY_RAISE = 2
#: The smallest gain for which H changes, in doublings of the total work.
H_MIN_GAIN = 0.05
#: The cost of doubling H, in doublings of the total work.
H_DOUBLING_COST = 0.3
#: The multiple of the mean size above which a fragment's round says little about a whole sync period.
LARGE_FRAGMENT_FACTOR = 2
#: Pairs of a transfer time in sync periods and the value of so stale a pushed update, relative to a fresh one. The
#: tail is measured as zero, but must keep falling, or no H would look better than another.
STALE_UPDATE_VALUES = ((0.0, 1.0), (0.15, 0.69), (0.5, 0.23), (1.5, 0.02), (4.0, 0.008), (16.0, 0.002))
#: The same, for journals up to revision 4.
STALE_UPDATE_VALUES_BEFORE_5 = ((0.0, 1.0), (0.15, 0.84), (0.5, 0.44), (1.5, 0.14), (4.0, 0.07), (16.0, 0.02))

# --- a shorter H for a script's job (`rounds/short_interval.py`) --------------------------------------------

#: The values of H to choose from, in steps.
SHORT_H_CHOICES = (1, 2, 3, 4)
#: The usual H on fast links, in steps. Above it, `inner_steps.py` has found the rounds too slow for a short H.
FAST_LINK_H = 8
#: The shortest sync period, in seconds. A worker's I/O thread takes time from training, which no heartbeat shows.
MIN_SYNC_PERIOD_S = 0.8
#: The share of a worker's time that snapshots and adoption may always take.
FREE_SYNC_SHARE = 0.01
#: The largest share of a worker's time that they may take.
MAX_SYNC_SHARE = 0.04
#: H rises once it is too small by this factor, and falls again only with as much headroom.
SHORT_H_HYSTERESIS = 1.2
#: The fewest sync periods between such a rise and the next fall. The wait grows with the job's age.
MIN_PERIODS_AFTER_RAISE = 5
#: The most sync periods of that wait.
MAX_PERIODS_AFTER_RAISE = 64
#: A round waits for a worker's answer for this multiple of its usual step time, besides the upload.
AWAITED_STEP_FACTOR = 1.5

# --- the division of the batch (`job/division.py`) ----------------------------------------------------------

#: Rounding makes the fleet's batch up to this multiple of the recipe's, which needs no extra passes.
TOLERATED_OVERSIZE = 1.3
#: A stride halfway between √k and k needs a ratio of noise to signal of this many times H · (k − 1).
STRIDE_RISK = 20.0
#: The same for the turns of an optimizer such as Adam, whose steps stay bounded whatever the gradient does.
NORMALIZED_STRIDE_RISK = 0.7
#: With such an optimizer, an H below this earns no longer stride. The risk above was fitted at this H.
NORMALIZED_STRIDE_H = 8
#: SGD in a scale-invariant model gets that risk up to this real H, unless the workers damp its other tensors.
#: Without that, it was harmless at 8, and harmed a job at 16.
SCALE_INVARIANT_MAX_H = 10
#: With the damping, H · (workers − 1) may reach this. It was harmless at 24, and harmed that job at 48.
DAMPED_MAX_DRIFT = 30
#: A falling learning rate lengthens the stride by at most this factor, which gives four workers their full one.
MAX_RATE_HEADROOM = 2.0
#: SGD and Prodigy gain more than this only if their gradients are nearly all noise.
FRAGILE_GAIN = 2.0
#: The least work that a trained item counts as, in items. It keeps a job finite, whatever its workers report.
MIN_DISCOUNT = 0.05
#: The speed in items per second up to which a worker counts as standing still.
MIN_ITEMS_PER_S = 1e-9
#: A part changes only if the ideal one differs by more than this many grains, because speeds are noisy.
PART_HYSTERESIS_GRAINS = 0.7

# --- larger parts (`job/larger_parts.py`) -------------------------------------------------------------------


class DriftThreshold(NamedTuple):
    """A fleet reaches the threshold if it reaches all four values."""

    workers: float  # the number of equal workers. Fewer would lose most of their speed-up to larger parts.
    inner_steps: float  # H
    drift: float  # H · (workers − 1), in steps
    waste: float  # the share of the job's steps that drift may cost. A long job has enough merges to recover.


#: The factor by which the parts grow at a time.
PART_GROWTH = 2
#: The parts grow when a fleet reaches this with its actual H.
BEGIN_LARGER_PARTS = DriftThreshold(workers=3.5, inner_steps=4, drift=25, waste=0.2)
#: They stay larger while it reaches this. It is lower because larger parts lower H, and because speeds are noisy.
KEEP_LARGER_PARTS = DriftThreshold(workers=3.1, inner_steps=2, drift=11, waste=0.12)
#: The parts also grow when a fleet reaches this with the H that its slow links need, which the run then rounds up.
#: If it still does on the largest parts, some of its workers become spares.
SLOW_LINK_DRIFT = DriftThreshold(workers=1.5, inner_steps=4, drift=16, waste=0.2)
#: On slow links, the parts go on growing while the fleet reaches this, that is, until H is short.
SLOW_LINK_LONG_H = DriftThreshold(workers=1.5, inner_steps=4, drift=0, waste=0.2)
#: The user is warned of rare merges from here. It is higher because H takes a while to fall after the parts grow.
HARMFUL_DRIFT = DriftThreshold(workers=1.5, inner_steps=4, drift=32, waste=0.2)
#: Parts that grew for slow links shrink only if the links could be slower by this factor.
LINK_HEADROOM_TO_SHRINK = 1.5
#: Links are slow if an update of the whole model takes so many seconds. A busy machine alone can cause shorter times.
SLOW_LINK_S = 3.0
#: From so many seconds, an unchanged loop predicts what its first pause would cost, instead of trying it.
VERY_SLOW_LINK_S = 10.0

# --- spares (`job/spares.py`) -------------------------------------------------------------------------------

#: A job gets no spares if its fastest machine alone needs fewer seconds than this.
MIN_JOB_FOR_SPARES_S = 20.0
#: The factor by which another choice of workers must be better, once there are spares.
SPARES_HYSTERESIS = 1.25
#: Seconds for which the noisy measurements must favor making a worker a spare.
RETIRE_AFTER_S = 5.0
#: Seconds for which they must favor letting a spare train again.
RECALL_AFTER_S = 20.0
#: The most sizes of a smaller fleet that are compared.
MAX_FLEET_SIZES_TRIED = 16
