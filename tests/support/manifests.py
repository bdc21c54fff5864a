"""The Kubernetes objects in `deploy/`."""

import re
from pathlib import Path
from typing import Any

import yaml

FILES = sorted((Path(__file__).parents[2] / "deploy").glob("kubernetes*.yaml"))
OBJECTS = {
    f"{item['kind']} {item['metadata']['name']}": item
    for file in FILES
    for item in yaml.safe_load_all(file.read_text())
}


def pod(name: str) -> dict[str, Any]:
    return OBJECTS[name]["spec"]["template"]["spec"]


def started(name: str, here: dict[str, str]) -> tuple[list[str], dict[str, str]]:
    """Arguments and environment of its container's program, as Kubernetes makes them. `here`: what is elsewhere in
    this test."""
    [container] = pod(name)["containers"]
    variables: dict[str, str] = {}

    def filled(text: str) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)
        for there, now in here.items():
            text = text.replace(there, now)
        return text

    for variable in container["env"]:
        variables[variable["name"]] = filled(variable.get("value", "it-0"))
    return [filled(word) for word in container["args"]], variables
