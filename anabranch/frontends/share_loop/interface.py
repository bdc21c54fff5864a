"""What a script sees of `anabranch.share`, with the rules that hold both alone and in a run."""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from anabranch.errors import UsageError
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.workers.common.arguments import one_value
from anabranch.workers.common.notes import show


class Loop(ABC):
    """A training loop's epochs, steps and batches, as returned by `share`.

    The outer loop is over `epochs()` or `steps()`, and the inner one over `batches()`. In a run, `break` in the outer
    loop stops the job for all workers, and an exception leaves it. After the loop, the model has the final weights.

    Attributes:
        step: The optimizer steps that the job has done. It rises in `optimizer.step()`, also if a gradient scaler
            skips that. In a run it may jump or stay, so use it instead of a counter of your own.
        total_steps: The job's length in optimizer steps.
    """

    def __init__(self, setup: ShareSetup) -> None:
        self._setup = setup
        self.step = setup.start
        self.total_steps = setup.steps
        self._has_begun = False
        self._iterator: Callable[[], object] = lambda: None  # returns the script's iterator of batches
        self._has_batches = False  # The current epoch or step has not been asked for them yet.

    def epochs(self, first: int = 0) -> Iterable[int]:
        """Iterate over the epochs. A worker skips those that others have finished, but never the last.

        Args:
            first: The number of the job's first epoch, such as 1. It skips nothing: resume with `start_epoch`.
        """
        if self._setup.draws:
            raise UsageError("the data is a function, which has no epochs: iterate over job.steps()")
        if first > 1:
            show(
                f"epochs(first={first}) only renumbers the epochs, and skips none. To resume, pass "
                f"start_epoch={first} to share instead"
            )
        self._note_loop()
        length = len(self._setup.epochs) if self._setup.epoch_batches else None
        return _Outer(lambda: self._begin(self._epochs(first)), length)

    def steps(self) -> Iterable[int]:
        """Iterate over the optimizer steps, counted from 0. In a run, numbers may be skipped or repeated."""
        self._note_loop()
        return _Outer(lambda: self._begin(self._steps()), self.total_steps - self._setup.start)

    def batches(self, *, numbered: bool = False) -> Iterable[Any]:
        """Iterate over this worker's micro-batches in the current epoch or step.

        Args:
            numbered: Yield pairs as `enumerate` does, with the indices that the script has alone. A loop that
                accumulates gradients by the index needs this.

        Returns:
            An iterable that has the loader's length and attributes.
        """

        def iterate() -> Iterator[Any]:
            pairs = self._once(numbered=numbered, draws=True)
            batches = (pair if numbered else pair[1] for pair in pairs)
            self._iterator = weakref.ref(batches)
            return batches

        return _Batches(iterate, self._setup.data)

    def micro_steps(self) -> Iterator[int]:
        """Replace `range(accumulation)` in a loop that calls its function for random batches itself."""
        if not self._setup.draws:
            raise UsageError("micro_steps() is for data that is a function: iterate over job.batches(numbered=True)")
        return (index for index, _ in self._once(numbered=True, draws=False))

    @abstractmethod
    def agree[T](self, value: T) -> T:
        """Return the first value that any worker has given at this point of the loop. All ranks must call it.

        Args:
            value: A result on which the script decides, such as a held-out loss. In a run, tensors and arrays are
                returned as numbers and lists.
        """

    @property
    def is_writer(self) -> bool:
        """Whether this worker should write to a folder that all workers share. One worker gets True at each point.

        All ranks must read it. It asks the run, so read it only when the script is about to save.
        """
        return True

    def report(self, loss: Any = None, *, score: Any = None) -> None:
        """Report an evaluation for the run's page and list of jobs, and for `anabranch export --best`.

        Call it after an epoch, or at the interval `every`. Only rank 0's call counts. Without a run, it does nothing.

        Args:
            loss: The held-out loss, as a number or a tensor with one element.
            score: A metric that ranks the run's checkpoints instead of the loss. Lower is better.
        """
        if loss is None and score is None:
            raise UsageError("report() has nothing to report: pass the held-out loss, or score=")
        self._report(one_value("loss", loss), one_value("score", score))

    @abstractmethod
    def _report(self, loss: Any, score: Any) -> None: ...

    def _note_loop(self) -> None:  # noqa: B027
        """The script is about to begin its outer loop."""

    def _begin(self, numbers: Iterator[int]) -> Iterator[int]:
        if self._has_begun:
            raise UsageError("the job's loop has run already: call anabranch.share again for another stage")
        self._has_begun = True
        return numbers

    def _once(self, *, numbered: bool, draws: bool) -> Iterator[tuple[int, Any]]:
        if not self._has_batches:
            raise UsageError(
                "iterate over job.batches() once in each pass of job.epochs() or job.steps(). For anything but "
                "training, use the loader itself"
            )
        self._has_batches = False
        return self._batches(numbered=numbered, draws=draws)

    @abstractmethod
    def _epochs(self, first: int) -> Iterator[int]: ...

    @abstractmethod
    def _steps(self) -> Iterator[int]: ...

    @abstractmethod
    def _batches(self, *, numbered: bool, draws: bool) -> Iterator[tuple[int, Any]]:
        """Yield indices and micro-batches. Without `draws`, a function is not called."""


class _Outer:
    """An iterable of epochs or steps. Only `for` holds its generator, so `break` closes that even inside tqdm."""

    def __init__(self, iterate: Callable[[], Iterator[int]], length: int | None) -> None:
        self._iterate = iterate
        self._length = length

    def __iter__(self) -> Iterator[int]:
        return self._iterate()

    def __len__(self) -> int:
        if self._length is None:
            raise TypeError("the number of a stream's epochs is unknown")
        return self._length


class _Batches:
    """The iterable of `Loop.batches`, which stands in for the loader in a function that trains one epoch."""

    _iterate: Callable[[], Iterator[Any]]
    _loader: Any

    def __init__(self, iterate: Callable[[], Iterator[Any]], loader: Any) -> None:
        vars(self).update(_iterate=iterate, _loader=loader)

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)
