"""deploy/kubernetes*.yaml: an API server takes them, and what their containers start is ready as they ask."""

from __future__ import annotations

import os
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import Request, urlopen

import pytest
import yaml

from benchmarks.common.ports import reserved_port
from tests.support.manifests import OBJECTS, pod, started
from tests.support.tools import etcd_path, kube_apiserver_path, redis_server_path, require
from tests.support.wait import PATIENCE_S, wait_until_sync
from tests.support.zygote import Forked

PATHS = {"Service": "api/v1", "StatefulSet": "apis/apps/v1", "Deployment": "apis/apps/v1", "Job": "apis/batch/v1"}
TOKEN = "for-this-test"


@contextmanager
def killed_after(child: subprocess.Popen[Any]) -> Iterator[None]:
    try:
        yield
    finally:
        child.kill()
        child.wait()


@contextmanager
def api_server(folder: Path) -> Iterator[str]:
    """One without nodes: it checks what it is given."""
    etcd, server = require(etcd_path(), "etcd"), require(kube_apiserver_path(), "kubernetes-server")
    client, peer, port = reserved_port(), reserved_port(), reserved_port()
    (folder / "tokens").write_text(f"{TOKEN},tester,1\n")
    subprocess.run(["openssl", "genrsa", "-out", folder / "key", "2048"], check=True, capture_output=True)
    store, peers = f"http://127.0.0.1:{client}", f"http://127.0.0.1:{peer}"
    commands = [
        [
            etcd,
            f"--data-dir={folder}/etcd",
            f"--listen-client-urls={store}",
            f"--advertise-client-urls={store}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        ],
        [
            server,
            f"--etcd-servers={store}",
            "--bind-address=127.0.0.1",
            f"--secure-port={port}",
            f"--cert-dir={folder}/certificates",
            f"--token-auth-file={folder}/tokens",
            "--service-account-issuer=https://kubernetes",
            f"--service-account-key-file={folder}/key",
            f"--service-account-signing-key-file={folder}/key",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--authorization-mode=AlwaysAllow",
        ],
    ]
    with ExitStack() as stack, (folder / "log").open("wb") as log:
        for command in commands:
            stack.enter_context(killed_after(subprocess.Popen(command, stdout=log, stderr=log)))
        yield f"https://127.0.0.1:{port}"


def would_create(server: str, item: dict[str, Any]) -> str:
    """What the API server says to an object."""
    kind = item["kind"]
    return ask(f"{server}/{PATHS[kind]}/namespaces/default/{kind.lower()}s?dryRun=All&fieldValidation=Strict", item)


def ask(url: str, content: dict[str, Any] | None = None) -> str:
    """The answer, or why there is none."""
    trusting = ssl._create_unverified_context()
    body = None if content is None else yaml.safe_dump(content).encode()
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/yaml"}
    try:
        with urlopen(Request(url, body, headers), timeout=10, context=trusting) as answer:
            return answer.read().decode()
    except HTTPError as error:
        with error:
            return f"{error.code}: {error.read().decode()}"
    except URLError as error:
        return f"{error}"


@pytest.mark.release
@pytest.mark.processes
def test_an_api_server_takes_every_object(tmp_path):
    with api_server(tmp_path) as url:
        wait_until_sync(lambda: ask(f"{url}/readyz") == "ok", "the API server is ready")
        wait_until_sync(lambda: "Active" in ask(f"{url}/api/v1/namespaces/default"), "it has its first namespace")
        for name, item in OBJECTS.items():
            assert '"uid"' in (said := would_create(url, item)), f"{name}: {said}"
        broken = {**OBJECTS["Job anabranch-spot"], "spec": {"tasks": 3}}
        assert "unknown field" in would_create(url, broken)


# --- what the containers start -----------------------------------------------------------------------------


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("worker", ["Deployment anabranch-worker", "Job anabranch-spot"])
def test_its_containers_start_and_answer_their_probes(tmp_path, worker):
    server, page, metrics = (str(reserved_port()) for _ in range(3))
    here = {
        "anabranch-redis:6379": f"127.0.0.1:{server}",
        "/home/anabranch/runs": str(tmp_path),
        "0.0.0.0": "127.0.0.1",
        "8765": page,
        "9100": metrics,
    }
    with ExitStack() as stack, (tmp_path / "log").open("wb") as log:
        words, _ = started("StatefulSet anabranch-redis", here)
        redis = [require(redis_server_path(), "redis-server"), *words, "--port", server, "--dir", str(tmp_path)]
        stack.enter_context(killed_after(subprocess.Popen([*redis, "--bind", "127.0.0.1"], stdout=log, stderr=log)))
        for name, port in (("StatefulSet anabranch", page), (worker, metrics)):
            words, variables = started(name, here)
            child = Forked([sys.executable, "-m", "anabranch", *words], env=variables, stdout=log, stderr=log)
            stack.enter_context(killed_after(child))
            path = pod(name)["containers"][0]["readinessProbe"]["httpGet"]["path"]

            def answers(url: str = f"http://127.0.0.1:{port}{path}") -> bool:
                try:
                    with urlopen(url, timeout=3) as answer:
                        return answer.status == 200
                except HTTPError as error:
                    error.close()
                    return False
                except OSError:
                    return False

            wait_until_sync(answers, f"{name} is ready")


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize(("ends", "status"), [("exit 0", 0), ("exit 2", 2), ("evicted", 1)])
def test_a_worker_of_the_job_is_replaced_if_its_pod_is_evicted(tmp_path, ends, status):
    """It leaves in order all the same. Status 0 completes its place in the job."""
    program = tmp_path / "anabranch"
    there, left = tmp_path / "there", tmp_path / "left"
    waits = f"trap 'touch {left}; exit 0' TERM; touch {there}; while :; do sleep 0.05; done"
    program.write_text(f"#!/bin/sh\n[ $1 = worker ] || exit 9\n{waits if ends == 'evicted' else ends}\n")
    program.chmod(0o700)
    [container] = pod("Job anabranch-spot")["containers"]
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    child = subprocess.Popen([*container["command"], *container["args"]], env=environment)
    with killed_after(child):
        if ends == "evicted":
            wait_until_sync(there.exists, "it is at work")
            child.terminate()
        assert child.wait(PATIENCE_S) == status
    assert left.exists() == (ends == "evicted")


@pytest.mark.parametrize("name", [name for name in OBJECTS if not name.startswith("Service") and "redis" not in name])
def test_pods_have_time_to_leave_and_no_rights(name):
    [container] = pod(name)["containers"]
    drain_s = next((word.partition("=")[2] for word in container["args"] if word.startswith("--drain-s=")), "10")
    assert pod(name)["terminationGracePeriodSeconds"] > int(drain_s)
    assert pod(name)["securityContext"]["runAsNonRoot"]
    assert not pod(name)["automountServiceAccountToken"]
