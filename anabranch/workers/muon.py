"""The Muon optimizer: orthogonalized momentum for hidden matrices, and AdamW for all other parameters.

For a matrix θ [rows, columns] with gradient g, momentum μ, learning rate η and weight decay λ:

    B' = μ·B + (1 − μ)·g;  O = NS₅((1 − μ)·g + μ·B');  θ' = (1 − ηλ)·θ − η · 0.2·√max(rows, columns) · O

NS₅ is five quintic Newton-Schulz iterations, which bring all singular values near one (Jordan et al. 2024,
kellerjordan.github.io/posts/muon). The factor 0.2·√max(rows, columns) gives the step the root mean square that
AdamW's usually has, so that one learning rate, schedule and weight decay serve both (Liu et al. 2025, arXiv
2502.16982). `torch.optim.Muon(adjust_lr_fn="match_rms_adamw")` is equivalent but handles only matrices. Training
loops, checkpoints and warm starts expect a single optimizer. Matrices of equal shape are processed as a batch.

The state is `momentum_buffer` for matrices, and `exp_avg`, `exp_avg_sq` and `step` otherwise. For half-precision
parameters, the state and the update are float32, and the result is rounded once. Under FSDP2 the state is sharded,
but orthogonalization needs full matrices, so every rank gathers them a few at a time.

Iterations use float32 on the CPU and bfloat16 on accelerators (untested there; compared on a CPU only).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self, cast

import torch
from torch.optim.adamw import adamw

from anabranch.errors import UsageError
from anabranch.merge.spectrum import A, B, C
from anabranch.workers.common.arguments import real
from anabranch.workers.model.hidden_matrices import divide
from anabranch.workers.model.state_dtypes import loading_dtypes
from anabranch.workers.model.tensors import gathered, local, share_in

_ITERATIONS = 5
_RMS = 0.2  # of an AdamW step, relative to the learning rate
_SMALLEST = 1e-7  # gradients with a smaller norm are effectively zero
_WIDE = 1.5  # From this ratio w of columns to rows, `_in_gram_space` is cheaper: 2·w + 17 products, not 10·w + 5.
_SETTINGS = {"lr", "momentum", "betas", "eps", "weight_decay", "matrices"}
_AT_ONCE = 1 << 22  # maximum elements per batch, unless a single matrix is larger


def orthogonal(matrices: torch.Tensor) -> torch.Tensor:
    """[count, rows, columns] with the singular values of each matrix brought near one; zeros stay zeros.

    In the dtype of `matrices`; computed in float32 (or float64) on the CPU, in bfloat16 elsewhere. A singular value
    that is below a thousandth of its matrix's norm ends below 0.7.
    """
    if matrices.device.type != "cpu":
        work = matrices.bfloat16()
    elif matrices.dtype == torch.float64:
        work = matrices
    else:
        work = matrices.float()
    tall = work.shape[1] > work.shape[2]
    if tall:
        work = work.mT
    work = work / work.norm(dim=(1, 2), keepdim=True).clamp(min=_SMALLEST)  # no singular value is above one
    wide = work.device.type == "cpu" and work.shape[2] >= _WIDE * work.shape[1]
    work = _in_gram_space(work) if wide else _iterated(work)
    return (work.mT if tall else work).to(matrices.dtype)


def _iterated(x: torch.Tensor) -> torch.Tensor:
    """X ← a·X + (b·G + c·G²)·X with G = X·Xᵀ, five times; x [count, rows, columns], rows ≤ columns."""
    for _ in range(_ITERATIONS):
        g = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(g, g, g, beta=B, alpha=C), x, beta=A)
    return x


def _in_gram_space(x: torch.Tensor) -> torch.Tensor:
    """The same, by way of [rows, rows] only: G' = P·G·P with P = a·I + b·G + c·G², and X' = P₅·P₄·P₃·P₂·P₁·X.

    Rounding errors of G grow with each iteration, so it takes float32. There elements differ from `_iterated` by some
    1e-6, by 1e-4 at most where singular values are a thousandth of the largest.
    """
    g = x @ x.mT
    q: torch.Tensor | None = None
    for i in range(_ITERATIONS):
        p = torch.baddbmm(g, g, g, beta=B, alpha=C)
        p.diagonal(dim1=1, dim2=2).add_(A)
        q = p if q is None else p @ q
        if i < _ITERATIONS - 1:
            g = (p @ g) @ p
    assert q is not None
    return q @ x


class Muon(torch.optim.Optimizer):
    """Muon for parameter groups with `matrices=True`, and AdamW for the others. `Muon.of` builds the groups.

    Args:
        params: Parameters or parameter groups. The other arguments are the groups' defaults.
        lr: The learning rate of both algorithms.
        momentum: Muon's momentum.
        betas: AdamW's decay rates.
        eps: AdamW's epsilon.
        weight_decay: Decoupled weight decay of both algorithms, multiplied by `lr`.
        matrices: Whether to use Muon. Dimensions after the first are flattened, as for convolution weights.

    Raises:
        UsageError: A value is out of range, a parameter is complex, or a matrix has fewer than two dimensions.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        *,
        momentum: float = 0.95,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
        weight_decay: float = 0.1,
        matrices: bool = True,
    ) -> None:
        defaults = {
            "lr": lr,
            "momentum": momentum,
            "betas": betas,
            "eps": eps,
            "weight_decay": weight_decay,
            "matrices": matrices,
        }
        super().__init__(params, defaults)

    @classmethod
    def of(cls, model: torch.nn.Module, lr: float = 1e-3, *, weight_decay: float = 0.1, **settings: Any) -> Self:
        """Create an optimizer that uses Muon for a model's hidden matrices and AdamW for its other parameters.

        Args:
            model: The model. Frozen parameters are ignored.
            lr: The learning rate.
            weight_decay: Weight decay for parameters with two or more dimensions. Biases and norm gains get none.
            **settings: Other arguments of `Muon`.

        Returns:
            The optimizer.

        Raises:
            UsageError: The model has no trainable parameters, or `Muon` rejects an argument.
        """
        hidden, rest = divide(model)
        groups: list[dict[str, Any]] = [
            {"params": hidden, "matrices": True},
            {"params": [p for p in rest if p.ndim >= 2], "matrices": False},
            {"params": [p for p in rest if p.ndim < 2], "matrices": False, "weight_decay": 0.0},
        ]
        return cls([group for group in groups if group["params"]], lr, weight_decay=weight_decay, **settings)

    @property
    def state_bytes(self) -> int:
        """The state's size in bytes once every parameter has had a gradient, excluding step counters."""
        return sum(
            parameter.numel() * _kept(parameter).itemsize * (1 if group["matrices"] else 2)
            for group in self.param_groups
            for parameter in group["params"]
        )

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group. An invalid group raises `UsageError` and is not added."""
        super().add_param_group(param_group)
        try:
            _check_group(self.param_groups[-1])
        except UsageError:
            self.param_groups.pop()
            raise

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Update all parameters that have a gradient.

        Args:
            closure: Recomputes the gradients and returns the loss.

        Returns:
            The result of `closure`, or `None` without one.

        Raises:
            UsageError: A gradient is sparse or complex. No parameter is changed.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        work = [(group, [p for p in group["params"] if _is_due(p)]) for group in self.param_groups]
        for group, parameters in work:
            if group["matrices"]:
                step = self._step_matrices
            else:
                step = self._step_others
            for same in _alike(parameters, shapes=group["matrices"]):
                step(group, same)
        return loss

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load saved state, keeping it float32 for half-precision parameters. Raises `UsageError` for the state of
        another optimizer class."""
        for group in state_dict["param_groups"]:
            missing = _SETTINGS - group.keys()
            if missing:  # torch adds others to `defaults`
                raise UsageError(
                    f"this optimizer state has no {', '.join(sorted(missing))} in its parameter groups, so it is "
                    "not from anabranch.Muon; start with a fresh optimizer instead"
                )
        with loading_dtypes(preserve=False):
            super().load_state_dict(state_dict)
        for ours, saved in zip(self.param_groups, state_dict["param_groups"], strict=True):
            for parameter, number in zip(ours["params"], saved["params"], strict=True):
                dtype = _kept(parameter)
                if dtype != parameter.dtype:
                    for key, value in state_dict["state"].get(number, {}).items():
                        if key != "step":
                            self.state[parameter][key] = value.to(parameter.device, dtype, copy=True)

    def _step_matrices(self, group: dict[str, Any], parameters: list[torch.nn.Parameter]) -> None:
        """Apply Muon to parameters of one shape, device and dtype."""
        momentum, rate, decay = (float(group[key]) for key in ("momentum", "lr", "weight_decay"))
        dtype = _kept(parameters[0])
        values = [local(p).to(dtype) for p in parameters]
        gradients = _gradients(parameters, dtype)
        buffers = self._averages(parameters, "momentum_buffer")
        torch._foreach_lerp_(buffers, gradients, 1 - momentum)
        ahead = torch._foreach_lerp(gradients, buffers, momentum)
        wholes = [gathered(share, p) for share, p in zip(ahead, parameters, strict=True)]
        # Flatten to [first, all others], regardless of a convolution weight's memory format.
        matrices = torch.stack([tensor.flatten(1) for tensor in wholes])  # [count, rows, columns]
        scale = _RMS * math.sqrt(max(matrices.shape[1:]))
        steps = orthogonal(matrices).reshape(len(parameters), *parameters[0].shape).unbind()
        if decay:
            torch._foreach_mul_(values, 1 - rate * decay)
        shares = [step[share_in(p)] for step, p in zip(steps, parameters, strict=True)]
        torch._foreach_add_(values, shares, alpha=-rate * scale)
        _write(values, parameters)

    def _step_others(self, group: dict[str, Any], parameters: list[torch.nn.Parameter]) -> None:
        """Apply AdamW to parameters of one device and dtype."""
        dtype = _kept(parameters[0])
        device = parameters[0].device
        values = [local(p).to(dtype) for p in parameters]
        for parameter in parameters:
            self.state[parameter].setdefault("step", torch.tensor(0.0, dtype=torch.float32))
        beta1, beta2 = group["betas"]
        adamw(
            values,
            _gradients(parameters, dtype),
            self._averages(parameters, "exp_avg"),
            self._averages(parameters, "exp_avg_sq"),
            [],
            [self.state[p]["step"] for p in parameters],
            fused=True if device.type == "cpu" else None,  # on accelerators, fused needs `step` on the device
            amsgrad=False,
            beta1=beta1,
            beta2=beta2,
            lr=float(group["lr"]),
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )
        _write(values, parameters)

    def _averages(self, parameters: list[torch.nn.Parameter], key: str) -> list[torch.Tensor]:
        """Return a state tensor of each parameter, initialized to zeros."""
        for parameter in parameters:
            state = self.state[parameter]
            if key not in state:
                state[key] = torch.zeros_like(parameter, dtype=_kept(parameter))
        return [local(self.state[parameter][key]) for parameter in parameters]


def _kept(parameter: torch.Tensor) -> torch.dtype:
    """The dtype in which a parameter's averages are kept."""
    if parameter.dtype == torch.float64:
        return parameter.dtype
    return torch.float32


def _gradients(parameters: list[torch.nn.Parameter], dtype: torch.dtype) -> list[torch.Tensor]:
    return [local(cast(torch.Tensor, p.grad)).to(dtype) for p in parameters]


def _write(values: list[torch.Tensor], parameters: list[torch.nn.Parameter]) -> None:
    """Copy back the values that do not alias their parameters."""
    for value, parameter in zip(values, parameters, strict=True):
        there = local(parameter)
        if value is not there:
            there.copy_(value)


def _alike(parameters: list[torch.nn.Parameter], *, shapes: bool) -> Iterator[list[torch.nn.Parameter]]:
    """Group parameters by device and dtype. With `shapes`, also group by shape and limit the batch size."""
    found: dict[tuple[Any, ...], list[torch.nn.Parameter]] = defaultdict(list)
    for parameter in parameters:
        found[parameter.shape if shapes else (), parameter.device, parameter.dtype].append(parameter)
    for same in found.values():
        count = max(1, _AT_ONCE // same[0].numel()) if shapes else len(same)
        yield from (same[at : at + count] for at in range(0, len(same), count))


def _is_due(parameter: torch.nn.Parameter) -> bool:
    """Whether the parameter has a gradient. Raises `UsageError` for an unsupported one."""
    gradient = parameter.grad
    if gradient is None or parameter.numel() == 0:
        return False
    for odd, what, remedy in (
        (gradient.layout != torch.strided, "sparse", "make the embedding with sparse=False"),
        (gradient.is_complex(), "complex", "use torch.view_as_real"),
    ):
        if odd:
            raise UsageError(
                f"the gradient of a parameter of shape {list(parameter.shape)} is {what}: it must be dense and real; "
                f"{remedy}, or leave this parameter to another optimizer"
            )
    return True


def _check_group(group: dict[str, Any]) -> None:
    for key in ("lr", "eps", "weight_decay"):
        real(key, group[key], least=0)
    betas = group["betas"]
    if not isinstance(betas, (tuple, list)) or len(betas) != 2:
        raise UsageError(f"betas = {betas!r}: expected two numbers, at least 0 and below 1")
    for key, value in (("momentum", group["momentum"]), ("betas[0]", betas[0]), ("betas[1]", betas[1])):
        if real(key, value, least=0) >= 1:
            raise UsageError(f"{key} = {value!r}: expected a number, at least 0 and below 1")
    if not isinstance(group["matrices"], bool):
        raise UsageError(f"matrices = {group['matrices']!r}: expected True (Muon) or False (AdamW)")
    for parameter in group["params"]:
        _check_parameter(parameter, matrix=group["matrices"])


def _check_parameter(parameter: torch.Tensor, *, matrix: bool) -> None:
    shape = f"a parameter of shape {list(parameter.shape)}"
    if matrix and parameter.ndim < 2:
        raise UsageError(
            f"{shape} in a group with matrices = True: it must have two dimensions or more; put it into a group with "
            "matrices = False, or let Muon.of(model) make the groups"
        )
    if parameter.is_complex():
        raise UsageError(
            f"{shape} is complex, which Muon does not support; use torch.view_as_real, or another optimizer"
        )
