"""A real Prometheus scrapes a run, and what `deploy/` has for it fits the metrics that there are."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from anabranch.orchestrator.core.status.findings import KINDS
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.web.app import serve_page
from anabranch.workers.member.synthetic import Pace
from benchmarks.common.ports import reserved_port
from tests.support.harness import bench, make_spec
from tests.support.tools import prometheus_path, require
from tests.support.wait import PATIENCE_S, wait_until

ROOT = Path(__file__).parents[3]
RULES, DASHBOARD = ROOT / "deploy" / "prometheus-alerts.yaml", ROOT / "deploy" / "grafana-dashboard.json"


@pytest.mark.parametrize("file", [RULES, DASHBOARD], ids=lambda path: path.name)
def test_only_metrics_and_labels_that_there_are(file: Path) -> None:
    rows = re.findall(
        r"^\| `(\w+)` \| (\w+) \| (.*?) \|", (ROOT / "docs/reference/metrics.md").read_text(), re.MULTILINE
    )
    names = {name + part for name, kind, _ in rows for part in (["_bucket", "_sum"] if kind == "histogram" else [""])}
    labels = {label for _, _, cell in rows for label in re.findall(r"`(\w+)`", cell)}
    text = file.read_text()
    assert set(re.findall(r"\banabranch_\w+", text)) <= names
    assert set(re.findall(r"\{\{\s*(?:\$labels\.)?(\w+)\s*\}\}", text)) <= labels | {"instance"}
    assert set(re.findall(r'tone=\\?"(\w+)', text)) <= set(KINDS.values())


@pytest.mark.processes
def test_the_rules_are_rules() -> None:
    require(prometheus_path(), "prometheus")
    done = subprocess.run(["promtool", "check", "rules", RULES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout


@pytest.mark.processes
@pytest.mark.parametrize(
    ("saved", "merged", "fires"),
    [("_x400", "0+100x400", False), ("0x400", "7+0x400", False), ("0x400", "0+100x400", True)],
    ids=["no checkpoint yet", "nothing was merged since", "two hours old"],
)
def test_a_checkpoint_is_old_if_something_was_merged_since(
    saved: str, merged: str, fires: bool, tmp_path: Path
) -> None:
    """Time begins at 0 there, so a checkpoint of then is two hours old after 120 minutes."""
    require(prometheus_path(), "prometheus")
    values = {"leader": "1x400", "checkpoint_timestamp_seconds": saved, "tokens_merged_total": merged}
    series = [{"series": f'anabranch_{name}{{job="run"}}', "values": value} for name, value in values.items()]
    alert = {
        "exp_labels": {"severity": "warning", "job": "run"},
        "exp_annotations": {"summary": "the last checkpoint is 2h 0m 0s old"},
    }
    expected = {"eval_time": "120m", "alertname": "AnabranchCheckpointIsOld", "exp_alerts": [alert] if fires else []}
    case = {"interval": "1m", "input_series": series, "alert_rule_test": [expected]}
    (tmp_path / "case.yaml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case]}))
    command = ["promtool", "test", "rules", str(tmp_path / "case.yaml")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr + done.stdout


async def test_prometheus_scrapes_a_run_and_an_alert_fires(run_url: str, run_name: str, tmp_path: Path) -> None:
    program, port = require(prometheus_path(), "prometheus"), reserved_port()
    rules = re.sub(r"for: \w+", "for: 0s", RULES.read_text())
    async with (
        bench(run_url, make_spec(run_name)) as run,
        serve_page(run.synchronizer, PageOptions()) as page,
        aiohttp.ClientSession() as http,
    ):
        run.add("w", Pace(step_s=0.005))
        await run.reach(1)
        (tmp_path / "alerts.yaml").write_text(rules)
        config = {
            "global": {"scrape_interval": "200ms", "scrape_timeout": "200ms", "evaluation_interval": "200ms"},
            "rule_files": ["alerts.yaml"],
            "scrape_configs": [{"job_name": "run", "static_configs": [{"targets": [page.split("/")[2]]}]}],
        }
        (tmp_path / "prometheus.yaml").write_text(json.dumps(config))  # which is YAML, too

        async def ask(path: str, **query: str) -> list[Any]:
            try:
                async with http.get(f"http://127.0.0.1:{port}/api/v1/{path}", params=query) as answer:
                    found: dict[str, Any] = (await answer.json())["data"]
                    return list(found.get("result", found.get("alerts", [])))
            except aiohttp.ClientError, ValueError, KeyError:
                return []

        async def scraped() -> bool:
            found = await ask("query", query="anabranch_member_steps_total")
            return [sample["metric"]["member"] for sample in found] == ["w"]

        async def fires() -> bool:
            return "no worker" in {alert["labels"].get("kind") for alert in await ask("alerts")}

        command = [
            program,
            f"--config.file={tmp_path}/prometheus.yaml",
            f"--storage.tsdb.path={tmp_path}/data",
            f"--web.listen-address=127.0.0.1:{port}",
        ]
        quiet = asyncio.subprocess.DEVNULL
        prometheus = await asyncio.create_subprocess_exec(*command, stdout=quiet, stderr=quiet)
        try:
            await wait_until(scraped, "the worker's steps are in Prometheus", 2 * PATIENCE_S)
            run.kill("w")
            await wait_until(fires, "an alert says that no worker is left")
        finally:
            prometheus.terminate()
            await prometheus.wait()
