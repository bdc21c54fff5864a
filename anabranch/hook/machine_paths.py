"""Tells what belongs to a machine and its libraries from a script's own inputs and results.

Such paths and variables may differ between machines without a word. This module needs only the standard library.
"""

from __future__ import annotations

import re

_SYSTEM = re.compile(
    r"/(proc|sys|dev(?!/shm/)|etc|usr|bin|sbin|lib\w*|boot|nix|snap|run(?!/media)|var/(?:run|lib|cache|log)|System"
    r"|Library|Applications|private/etc|opt/(?:conda|homebrew|rocm|cuda|hpcx|nvidia|intel|amazon)[^/]*)(/|$)"
)
_LIBRARIES = (
    "torch|torch_extensions|triton|nv|cuda|cupy|numba|keras|pip|uv|conda|pyenv|matplotlib|fontconfig|fonts|ipython"
    "|jupyter|git|gcloud|fsspec|dask|deepspeed|vllm|flashinfer|imageio|anabranch|wandb|mlflow|comet|clearml|neptune"
    "|nvidia|nccl|cudnn|cutlass|tensorrt|pycuda|warp|tilelang|deep_gemm|sglang|unsloth|bitsandbytes|xformers|jax"
    "|miopen|comgr|aiter|ccache|sccache|tvm-ffi|keops[\\d.]*|pykeops[^/]*"
)
_GENERATED = r"\w+_compiled?_cache|(triton|inductor|numba)[_-]cache"
_OF_LIBRARIES = re.compile(
    rf"/(site-packages|dist-packages|__pycache__|node_modules|lib/python3[^/]*|[^/]*\.(egg|dist)-info"
    rf"|\.(cache/|config/|local/share/|local/state/)?({_LIBRARIES})|\.cache/huggingface(?!/lerobot)|\.local/(lib|bin)"
    r"|\.(hg|gitconfig|condarc|DS_Store|ipynb_checkpoints|idea|vscode|\w+_cache)|Library/(Caches|Fonts)"
    r"|_unsloth_(temporary_saved_buffers|sentencepiece_temp)|torch_compile_debug"
    rf"|{_GENERATED}|tmpxft_[^/]*|tunableop_(results|untuned)\d*\.csv"
    r"|torchinductor_[^/]*|(pymp|anabranch-launch)-[^/]*|torchelastic_[^/]*)(/|$)"
    r"|/(\.cache|\.config|\.local|\.local/share|[^/]*\.(lock|pyc|sock))$|^/dev/shm/(torch_|sem\.|psm_|nccl-|cuda\.)"
    r"|/\.(cache|config)/.*\.(ttf|otf)$|/Ultralytics/persistent_cache\.json$"
)
_OF_TRACKERS = re.compile(r"/(wandb|mlruns|swanlog)(/|$)")  # A script may keep its checkpoints there too.
_WEIGHTS = (".pt", ".pth", ".ckpt", ".safetensors", ".bin", ".pkl", ".npz", ".tar", ".distcp", ".onnx", ".gguf")
_LOG = re.compile(r"\.tfevents\.[^/]*$|\.(log|out|csv|tsv|jsonl)$")
_DATA_IN_SYSTEM = re.compile(r"/(usr(/local|/share)*|var/lib)/(data|datasets|models|src)(/|$)")
_VARIABLES = re.compile(
    r"HOME|PWD|OLDPWD|SHELL|SHLVL|LANG|LANGUAGE|LOGNAME|USERNAME|MAIL|TZ|TMPDIR|(SUDO_)?USER|HOST(NAME)?|EDITOR|VISUAL|PAGER|BROWSER"
    r"|COLUMNS|LINES|CI|CC|CXX|PS\d|_\w*|(WAYLAND_)?DISPLAY|(COLOR)?TERM|TERM_\w+|TERMINFO\w*"
    r"|(DEBUG_)?(C|CXX|CPP|LD|F|FORTRAN|M|MAKE|RUST|GO|ARCH|XLA_)FLAGS|(HTTPS?|FTP|ALL|NO|SOCKS)_PROXY"
    r"|(NO_|FORCE_|CLI|LS_?)COLOR\w*|(MAN|INFO|CLASS|GO|C|F|MODULE|CD)?PATH|\w*(LIBRARY|INCLUDE|PREFIX)_PATH"
    r"|(PKG_CONFIG|NODE|GEM)_PATH|(HF|TORCH|JAVA|CARGO|RUSTUP)_HOME|\w+_(CA_BUNDLE|NUM_THREADS)"
    r"|TOKENIZERS_PARALLELISM|(ANABRANCH|CONDA|CUDA|NCCL|PYTHON|SLURM|SSH|XDG|VIRTUAL_ENV|MPL|TMUX|WSL)\w*"
    r"|(LC|LD|DYLD|SSL|PIP|UV|PYENV|MAMBA|POETRY|GIT|GITHUB|VSCODE|PYCHARM|PYTEST|JPY|JUPYTER|ITERM|WT|DBUS|QT|GTK"
    r"|GNOME|KDE|DESKTOP|NVIDIA|ROCM|HIP|OMP|KMP|MKL|NUMBA|TRITON|TORCHINDUCTOR|PYTORCH|TF_CPP|HOMEBREW|KUBERNETES"
    r"|NV|NVCC|CUDNN|CUTLASS|CUPY|TENSORRT|UCX|GLOO|HSA|MIOPEN|ROCR)_\w+|TORCH_(CUDA_ARCH_LIST|EXTENSIONS_DIR)|MAX_JOBS"
    r"|BNB_CUDA_VERSION|UNSLOTH_COMPILE_LOCATION|CRC32C_SW_MODE|GRPC_\w+|\w+_CA_CERTS(_FILE)?"
)


def is_machines_path(path: str) -> bool:
    """Whether an absolute path belongs to the system, an installation, or the cache or settings of a library."""
    return bool(_SYSTEM.match(path) and not _DATA_IN_SYSTEM.match(path)) or is_librarys_name(path)


def is_librarys_name(name: str) -> bool:
    """Like `is_machines_path`, but for a name within the project, which may itself lie in `/usr/src`."""
    path = "/" + name.lstrip("/")
    return bool(_OF_LIBRARIES.search(path) or (_OF_TRACKERS.search(path) and not is_weights(path)))


def is_generated_code(name: str) -> bool:
    """Whether a library has compiled a file for its own machine, so that it is of no use on another."""
    return "cache/" in name and re.search(rf"(^|/)({_GENERATED})/", name) is not None


def is_weights(name: str) -> bool:
    """Whether a file is named as models and checkpoints are."""
    return name.endswith(_WEIGHTS)


def is_log(name: str) -> bool:
    return _LOG.search(name) is not None


def is_machines_variable(name: str) -> bool:
    """Whether a variable describes the machine, its terminal or its installation."""
    return _VARIABLES.fullmatch(name.upper()) is not None
