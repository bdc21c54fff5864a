"""Translates a machine's settings for pip, such as its mirror, into variables for uv, which does not read them."""

from __future__ import annotations

import configparser
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

#: For each of pip's options, uv's variable and the separator of its values.
_VARIABLES = {
    "index-url": ("UV_DEFAULT_INDEX", " "),
    "extra-index-url": ("UV_EXTRA_INDEX_URL", " "),
    "find-links": ("UV_FIND_LINKS", ","),
    "trusted-host": ("UV_INSECURE_HOST", " "),
    "cert": ("SSL_CERT_FILE", " "),
    "proxy": ("HTTPS_PROXY", " "),
}
_INDEX_OPTIONS = ("index-url", "extra-index-url", "find-links")
_OWN_INDEX = ("UV_DEFAULT_INDEX", "UV_INDEX_URL", "UV_CONFIG_FILE")


def for_uv(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add. An index that the machine has chosen for uv itself comes first."""
    settings = _settings(environment)
    if _has_own_index(environment):
        settings = {option: value for option, value in settings.items() if option not in _INDEX_OPTIONS}
    found = {}
    for option, (variable, separator) in _VARIABLES.items():
        if settings.get(option) and variable not in environment:
            found[variable] = separator.join(settings[option].split())
    return found


def _config_folder(environment: Mapping[str, str]) -> Path:
    return Path(environment.get("XDG_CONFIG_HOME") or Path(environment.get("HOME", "/"), ".config"))


def _has_own_index(environment: Mapping[str, str]) -> bool:
    for file in (_config_folder(environment) / "uv" / "uv.toml", Path("/etc/uv/uv.toml")):
        with suppress(OSError):
            if b"index" in file.read_bytes():
                return True
    return any(environment.get(name) for name in _OWN_INDEX)


def _settings(environment: Mapping[str, str]) -> dict[str, str]:
    """A later file overrides an earlier one, and a variable overrides all, as in pip."""
    files = [Path(folder, "pip", "pip.conf") for folder in environment.get("XDG_CONFIG_DIRS", "/etc/xdg").split(":")]
    files += [Path("/etc/pip.conf"), Path(environment.get("HOME", "/"), ".pip", "pip.conf")]
    for variable in ("PROGRAMDATA", "USERPROFILE", "APPDATA"):  # of Windows
        if variable in environment:
            files.append(Path(environment[variable], "pip", "pip.ini"))
    files += [_config_folder(environment) / "pip" / "pip.conf", Path(environment.get("PIP_CONFIG_FILE", os.devnull))]
    if environment.get("PIP_CONFIG_FILE") == os.devnull:
        files = []
    parser = configparser.RawConfigParser(strict=False)
    for file in files:
        with suppress(configparser.Error, UnicodeError):  # pip would refuse it too.
            parser.read(file, encoding="utf-8-sig")
    settings: dict[str, str] = {}
    for section in filter(parser.has_section, ("global", "install")):
        settings |= {option.replace("_", "-"): value for option, value in parser.items(section)}
    for option in _VARIABLES:
        value = environment.get(f"PIP_{option.upper().replace('-', '_')}")
        if value:
            settings[option] = value
    return settings
