"""What belongs to a machine and not to an experiment.

Only whole names are excused. A name that is missing here is compared, which at worst starts another job.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
from enum import Enum
from typing import Any

_GROUPS = {
    "hardware": """
        device devices device_map device_type gpu gpus gpu_id n_gpu num_gpus cuda no_cuda use_cpu cpu
        use_mps_device accelerator cuda_visible_devices omp_num_threads local_rank global_rank node_rank
        world_size local_world_size num_nodes master_addr master_port fsdp fsdp_config deepspeed
        parallelism_config accelerator_config average_tokens_across_devices ddp_backend ddp_timeout
        ddp_bucket_cap_mb ddp_broadcast_buffers ddp_static_graph ddp_find_unused_parameters use_vllm vllm_mode
        vllm_server_base_url vllm_server_host vllm_server_port vllm_server_timeout vllm_group_port
        vllm_gpu_memory_utilization vllm_tensor_parallel_size vllm_enable_sleep_mode""",
    "precision": """
        amp use_amp precision mixed_precision dtype torch_dtype bf16 fp16 tf32 bf16_full_eval fp16_full_eval
        half_precision_backend quantization_config load_in_4bit load_in_8bit""",
    "speed and memory": """
        compile torch_compile torch_compile_backend torch_compile_mode use_liger_kernel liger_kernel_config
        attn_implementation use_cache fused foreach capturable gradient_checkpointing
        gradient_checkpointing_kwargs activation_checkpointing activation_checkpointing_kwargs
        activation_offloading torch_empty_cache_steps padding_free pad_to_multiple_of num_workers pin_memory
        persistent_workers prefetch_factor dataset_num_proc preprocessing_num_workers dataloader_num_workers
        dataloader_pin_memory dataloader_persistent_workers dataloader_prefetch_factor
        dataloader_multiprocessing_context per_device_eval_batch_size eval_accumulation_steps
        precompute_ref_batch_size""",
    "compared as the job's batch": """
        batch_size per_device_train_batch_size gradient_accumulation_steps accumulate_grad_batches
        auto_find_batch_size generation_batch_size steps_per_generation""",
    "output": """
        output_dir overwrite_output_dir logging_dir cache_dir default_root_dir run_name project report_to
        logging_strategy logging_steps logging_first_step log_level log_level_replica log_on_each_node
        log_interval log_every_n_steps disable_tqdm skip_memory_metrics include_num_input_tokens_seen
        save_only_model save_on_each_node save_total_limit enable_jit_checkpoint push_to_hub hub_token
        hub_model_id hub_strategy hub_private_repo hub_always_push hub_revision trackio_space_id
        trackio_bucket_id trackio_static_space_id do_train do_eval do_predict eval_on_start""",
    "compared where they decide the result": "eval_strategy eval_steps eval_delay save_strategy save_steps",
    "compared as weights": "resume resume_from_checkpoint base_model_name_or_path name_or_path",
    "installation": "transformers_version peft_version hf_token wandb_api_key",
}
MACHINE_OPTIONS = frozenset(name for names in _GROUPS.values() for name in names.split())

_IDENTITY = re.compile(
    r"(\w+_)?(MACHINE|HOST|HOSTNAME|NODE|NODENAME|USER)|RANK|SLURM_(JOB_?ID|PROCID|LOCALID|NODEID)"
)
_HARDWARE = re.compile(r"(cpu|cuda|mps|xpu)(:\d+)?|(torch\.)?(b?float16|float32)|bf16|fp16|fp32")
_LOCATION = re.compile(r"(/|~/|\.\.?/|[A-Za-z]:[/\\]|\\\\[\w.-]+\\(?=[\w$ -]+\\\w)|\w+://)[^\n<>]+")
_RELATIVE = re.compile(r"([\w.-]+)[/\\][^\s<>]*")
_HOST = socket.gethostname()

PATH = "a path"
HARDWARE = "this machine's"
SCRIPT = "the script"


def plain_name(name: str) -> str:
    """Turn `--trainer.num-workers` into `num_workers`."""
    return name.lstrip("-+_").rpartition(".")[2].replace("-", "_").lower()


def is_local(name: str) -> bool:
    """Whether an option with this name may differ between the machines of one job."""
    return plain_name(name) in MACHINE_OPTIONS


def names_the_machine(variable: str) -> bool:
    """Whether an environment variable identifies the machine, its user or its rank."""
    return bool(_IDENTITY.fullmatch(variable))


def is_location(text: str) -> bool:
    """Whether the text is a path or URL on any machine, unlike a model's name on a hub."""
    return bool(_LOCATION.fullmatch(text))


def is_path(text: str) -> bool:
    """Whether the text is a path or URL. A relative path counts only if its first folder exists here."""
    if len(text) > 1024 or not ("/" in text or "\\" in text):
        return False
    if is_location(text):
        return True
    relative = _RELATIVE.fullmatch(text)
    return relative is not None and os.path.lexists(relative[1]) and os.path.isdir(relative[1])


def portable(value: Any) -> str:
    """Write a scalar so that equal experiments give equal text on every machine."""
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, float):
        return f"{value:.9g}"
    if isinstance(value, os.PathLike):
        return PATH
    text = str(value)
    if is_path(text):
        return PATH
    if text == _HOST or _HARDWARE.fullmatch(text):
        return HARDWARE
    return text


def short_digest(content: str | bytes) -> str:
    if isinstance(content, str):
        data = content.encode(errors="backslashreplace")
    else:
        data = content
    return hashlib.sha256(data).hexdigest()[:10]
