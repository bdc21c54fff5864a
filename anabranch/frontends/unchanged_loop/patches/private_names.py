"""Lists the private names of torch that an unchanged loop relies on, and stops a job if this release lacks one.

A test compares the list with the source, and has the names that only instances have.
"""

from __future__ import annotations

from pkgutil import resolve_name
from typing import Any

import torch

from anabranch._version import VERSION
from anabranch.errors import UsageError

PRIVATE_NAMES = {
    "torch": "_C _GLOBAL_DEVICE_CONTEXT _compile _dynamo _foreach_copy_ _foreach_mul _foreach_mul_ _foreach_norm "
    "_foreach_zero_",
    "torch._C": """
        _are_functorch_transforms_active _autograd _current_autograd_node _current_graph_task_id
        _is_fwd_grad_enabled _len_torch_function_stack _pop_torch_function_stack _push_on_torch_function_stack
    """,
    "torch._C._autograd": "_get_current_graph_task_keep_graph _get_sequence_nr _top_saved_tensors_default_hooks",
    "torch._compile": "_disable_dynamo",
    "torch._dynamo.output_graph:OutputGraph": "call_user_compiler",
    "torch:ops.aten.relu.default": "_schema",
    "torch.autograd.function": "_SingleLevelFunction",
    "torch:Tensor": "_backward_hooks _post_accumulate_grad_hooks _version",
    "torch.autograd.grad_mode": "_unsafe_preserve_version_counter",
    "torch.nn:Module": "_call_impl _compiled_call_impl",
    "torch.nn.modules.batchnorm": "_BatchNorm _NormBase",
    "torch.nn.utils.parametrizations": "_SpectralNorm",
    "torch.optim:Optimizer": "profile_hook_step",
    "torch.utils": "_pytree",
    "torch.utils.data.dataloader": "_BaseDataLoaderIter _MultiProcessingDataLoaderIter _SingleProcessDataLoaderIter",
    "torch.utils.data.dataloader:_BaseDataLoaderIter": "_next_index _reset",
    "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter": "_try_put_index",
}


def check_torch() -> None:
    missing = [
        f"{path.replace(':', '.')}.{name}"
        for path, names in PRIVATE_NAMES.items()
        for name in names.split()
        if not hasattr(_resolved(path), name)
    ]
    if missing:
        raise UsageError(
            f"torch {torch.__version__} lacks {', '.join(missing)}, which Anabranch {VERSION} needs to follow an "
            "unchanged loop: install torch 2.16, or a newer Anabranch"
        )


def _resolved(path: str) -> Any:
    try:
        return resolve_name(path)
    except ImportError, AttributeError:
        return None
