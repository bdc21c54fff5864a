"""Chooses the environment variables that travel, and knows the settings and logins of the hub and the trackers."""

from __future__ import annotations

import configparser
import netrc
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from anabranch._util.text import unicode_encoding
from anabranch.errors import UsageError
from anabranch.hook.machine_paths import is_machines_variable
from anabranch.hook.options import VARIABLE
from anabranch.queue.client.url import URL_VARIABLE

_SECRET = re.compile("TOKEN(?!IZER|S)|SECRET|PASS(?!ES)|CREDENTIAL|AUTH(?!OR)|(^|_)KEY|APIKEY", re.IGNORECASE)
_OF_A_SERVICE = re.compile(
    r"(HF|HUGGING_FACE|HUGGINGFACE|TRANSFORMERS|WANDB|MLFLOW|COMET|NEPTUNE|CLEARML|TRACKIO|SWANLAB|DVCLIVE)_\w+"
    r"|DO_NOT_TRACK|DISABLE_TELEMETRY|DISABLE_MLFLOW_INTEGRATION"
)
#: These name a folder or a process of this machine.
_LOCAL = re.compile(r"\w+_(HOME|CACHE|DIR|PATH|FILE)|WANDB_(SERVICE|EXECUTABLE)|HF_(HUB_)?XET_\w+")
#: TEMP=/tmp names a folder of this machine, but TEMP=0.7 is a temperature. RANK alone is that of an adapter.
_FOLDER_OR_SETTING = re.compile(r"TE?MP|\w+_CACHE(_DIR)?")
_OF_A_RANK = re.compile(r"((LOCAL|GLOBAL|NODE|GROUP)_)?RANK|(LOCAL_)?WORLD_SIZE|MASTER_(ADDR|PORT)")
_ASSIGNMENT = re.compile(r"^\s*(?:export\s+)?(\w+)\s*=(.*)", re.MULTILINE)
_READS = re.compile(r"""(?:environ(?:\.get\(|\[)|getenv\(|\$\{?(?:oc\.env:)?)\s*["']?([A-Za-z_]\w*)""")
_SWITCH = re.compile(r"[01]|true|false", re.IGNORECASE)  # as in HF_HUB_DISABLE_IMPLICIT_TOKEN=1
#: A machine's own value wins, since it knows its network and its cache.
MACHINES_CHOICE = ("HF_ENDPOINT", "HF_HUB_OFFLINE", "HF_DATASETS_OFFLINE", "TRANSFORMERS_OFFLINE")
_WANDB_SETTINGS = ("mode", "entity", "project", "base_url", "disabled")
HUB_TOKEN_FILES = ("token", "stored_tokens")
_STORED_LOGIN = re.compile(r"""(?:token|api_key)\s*[=:][^\S\n]*["']?([^\s"']+)""", re.IGNORECASE)


def is_secret(name: str, value: str) -> bool:
    """Whether a variable looks like a login, or like a URL with a password."""
    return "@" in value or has_secret_name(name, value)


def has_secret_name(name: str, value: str) -> bool:
    """Whether the name suggests a secret, and the value is more than a switch."""
    return _SECRET.search(name) is not None and _SWITCH.fullmatch(value) is None


def describes_machine(name: str, environment: Mapping[str, str]) -> bool:
    """Whether a variable of this environment may differ between machines without changing the model."""
    if _OF_A_SERVICE.fullmatch(name) and _LOCAL.fullmatch(name):
        return "LEROBOT" not in name
    if _FOLDER_OR_SETTING.fullmatch(name):
        return os.path.isabs(os.path.expanduser(environment[name]))
    if _OF_A_RANK.fullmatch(name):
        return "WORLD_SIZE" in environment
    return is_machines_variable(name)


def scripts_own(environment: Mapping[str, str]) -> list[str]:
    """Name the variables that may be settings of a script: those that are no secrets, and describe no machine."""
    public = (name for name, value in environment.items() if not is_secret(name, value))
    return sorted(name for name in public if not describes_machine(name, environment))


def has_unpassed_settings(file: str, passed: Collection[str]) -> bool:
    """Whether a file that stays here as a key, such as `.env`, also assigns settings which no variable passes on.

    A script without its login fails by itself.
    """
    if ".env" not in os.path.basename(file):
        return False
    with suppress(OSError):
        data = Path(file).read_bytes()
        assignments = _ASSIGNMENT.findall(data.decode(unicode_encoding(data), "replace").replace("\r", "\n"))
        return bool(set(scripts_own(dict(assignments))).difference(passed))
    return False


def read_in(text: str) -> set[str]:
    """Return the variables whose names are written out where Python, a shell or YAML reads them."""
    return set(_READS.findall(text))


def value_of(name: str) -> str | None:
    """Return a variable, or the login that a tool has stored in its place."""
    if name in os.environ:
        return os.environ[name]
    if name == "HF_TOKEN":
        return _text_of(_hub_token_file(os.environ)).strip() or None
    if name == "WANDB_API_KEY":
        return _stored_wandb_key(Path(), os.environ)
    return None


def named(names: Iterable[str]) -> dict[str, str | None]:
    """Return the variables of --env, and Anabranch's own. A secret is not stored, but read anew by each launcher."""
    values = {}
    for name in names:
        if not re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII):
            shown = name.partition("=")[0]
            raise UsageError(f"--env {shown}: give only the name, as in `NAME=VALUE anabranch launch --env NAME`")
        value = value_of(name)
        if value is None:
            raise UsageError(f"--env {name}: that variable is not set here; export it first")
        values[name] = value
    for name, value in os.environ.items():
        if name.startswith("ANABRANCH_") and name not in (URL_VARIABLE, VARIABLE):
            values[name] = value
    stored: dict[str, str | None] = {}
    for name, value in values.items():
        may_be_secret = _SECRET.search(name) is not None or "@" in value
        stored[name] = None if may_be_secret else value
    return stored


def assigned(values: Mapping[str, str]) -> dict[str, str | None]:
    """Return the variables that the command sets before its program. A secret moves to this process's environment."""
    stored: dict[str, str | None] = dict(values)
    for name, value in values.items():
        if is_secret(name, value):
            os.environ[name] = value
            stored[name] = None
    return stored


def service_settings(start: Path) -> dict[str, str]:
    """Return the settings of Hugging Face and the trackers that are no secrets, such as WANDB_MODE."""
    settings = _stored_wandb_settings(start)
    for name, value in _of_services().items():
        if not is_secret(name, value):
            settings[name] = value
    return {name: value for name, value in settings.items() if not is_secret(name, value)}


def service_logins() -> list[str]:
    """Return the names of the secrets that this machine has for the hub and the trackers."""
    names = {name for name, value in _of_services().items() if is_secret(name, value)}
    return sorted(names | {name for name in ("HF_TOKEN", "WANDB_API_KEY") if value_of(name)})


def _of_services() -> dict[str, str]:
    found = {name: value for name, value in os.environ.items() if value and _OF_A_SERVICE.fullmatch(name)}
    return {name: value for name, value in found.items() if not _LOCAL.fullmatch(name)}


def hub_folder(environment: Mapping[str, str]) -> Path:
    """Return the folder in which Hugging Face keeps its token and its settings."""
    cache = environment.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return _expanded(environment.get("HF_HOME") or Path(cache, "huggingface"))


def stored_logins(start: Path, environment: Mapping[str, str]) -> Iterator[tuple[Path, str, str]]:
    """Yield each login that the hub or W&B has stored, also for another account, as its file, variable and value."""
    for token_file in (start / _hub_token_file(environment), start / hub_folder(environment) / "token"):
        token = _text_of(token_file).strip()
        if token:
            yield token_file, "HF_TOKEN", token
        all_tokens = token_file.parent / "stored_tokens"
        for token in _STORED_LOGIN.findall(_text_of(all_tokens)):
            yield all_tokens, "HF_TOKEN", token
    for file in _wandb_settings_files(start, environment):
        for key in _STORED_LOGIN.findall(_text_of(file)):
            yield file, "WANDB_API_KEY", key
    wandb_key = _stored_wandb_key(start, environment)
    if wandb_key:
        yield start / _netrc_file(environment), "WANDB_API_KEY", wandb_key


def _expanded(path: str | Path) -> Path:
    return Path(os.path.expandvars(os.path.expanduser(path)))


def _text_of(file: Path) -> str:
    with suppress(OSError, ValueError):
        return file.read_text(encoding="utf-8-sig")
    return ""


def _hub_token_file(environment: Mapping[str, str]) -> Path:
    return _expanded(environment.get("HF_TOKEN_PATH") or hub_folder(environment) / "token")


def _netrc_file(environment: Mapping[str, str]) -> Path:
    return _expanded(environment.get("NETRC") or Path.home() / ".netrc")


def _stored_wandb_key(start: Path, environment: Mapping[str, str]) -> str | None:
    host = urlsplit(environment.get("WANDB_BASE_URL", "")).netloc or "api.wandb.ai"
    with suppress(OSError, ValueError, netrc.NetrcParseError):
        # The file's default entry belongs to other services.
        entry = netrc.netrc(start / _netrc_file(environment)).hosts.get(host)
        if not entry:
            return None
        return entry[2]
    return None


def _wandb_settings_files(start: Path, environment: Mapping[str, str]) -> list[Path]:
    users = start / (environment.get("WANDB_CONFIG_DIR") or Path.home() / ".config" / "wandb")
    projects = start / environment.get("WANDB_DIR", "")
    return [users / "settings", projects / "wandb" / "settings", projects / ".wandb" / "settings"]


def _stored_wandb_settings(start: Path) -> dict[str, str]:
    """`wandb offline` writes a file in a folder that git usually ignores."""
    parser = configparser.RawConfigParser(strict=False)
    for file in _wandb_settings_files(start, os.environ):
        try:
            parser.read(file, encoding="utf-8-sig")
        except configparser.Error, UnicodeError:
            raise UsageError(f"{file} cannot be read, and it may keep W&B offline: correct or delete it") from None
    if parser.has_section("default"):
        stored = dict(parser.items("default"))
    else:
        stored = {}
    return {f"WANDB_{key.upper()}": stored[key] for key in _WANDB_SETTINGS if key in stored}
