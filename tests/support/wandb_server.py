"""A stand-in for W&B's server on loopback, with just enough for the real client to open, resume and delete runs."""

import gzip
import json
import re
import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PROJECT = {"id": "1", "name": "project", "entity": {"id": "1", "name": "team"}}


@dataclass
class StoredRun:
    name: str
    config: str = "{}"
    summary: str = "{}"
    lines: list = field(default_factory=list)
    exit_code: int | None = None

    def describe(self):
        return {
            **dict.fromkeys(("id", "name", "displayName"), self.name),
            "project": PROJECT,
            "state": "running",
            "config": self.config,
            "wandbConfig": '{"t": 1}',
            "summaryMetrics": self.summary,
            "historyLineCount": len(self.lines),
            "historyTail": json.dumps(self.lines[-1:]),
            "eventsLineCount": 0,
            "eventsTail": "[]",
            "logLineCount": 0,
        }

    def curve(self, key):
        return [(row["_step"], row[key]) for row in map(json.loads, self.lines) if key in row]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        answer = {}
        if self.path.endswith("/graphql"):
            request = json.loads(body)
            answer = {"data": self.query(request["query"], request.get("variables") or {})}
        elif self.path.endswith("/file_stream"):
            self.stream(self.server.runs[self.path.split("/")[-2]], json.loads(body))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def query(self, text, variables):
        runs = self.server.runs
        name = variables.get("name") or variables.get("id")
        if "upsertBucket" in text:
            run = runs.setdefault(name, StoredRun(name))
            run.config = variables.get("config") or run.config
            return {"upsertBucket": {"bucket": run.describe()}}
        if "deleteRun" in text:
            del runs[name]
            return {"deleteRun": {}}
        if "createRunFiles" in text:
            return {"createRunFiles": {"runID": "1", "uploadHeaders": [], "files": []}}
        if re.search(r"\b(bucket|run)\(", text):
            found = runs[name].describe() if name in runs else None
            return {"model": PROJECT | {"bucket": found}, "project": {"run": found}}
        viewer = {"id": "1", "entity": "team", "username": "user", "flags": "{}", "teams": {"edges": []}}
        return {"viewer": viewer, "serverInfo": {"features": []}}

    def stream(self, run, request):
        files = request.get("files", {})
        if history := files.get("wandb-history.jsonl"):
            run.lines[history["offset"] :] = history["content"]
        if summary := files.get("wandb-summary.json"):
            run.summary = summary["content"][-1]
        run.exit_code = request.get("exitcode")

    def log_message(self, *_):
        pass


@contextmanager
def wandb_server(folder):
    """Yield its runs by their ids, and the variables of a client."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.runs = {}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        variables = {f"WANDB_{kind}DIR": str(folder) for kind in ("", "DATA_", "CACHE_", "CONFIG_")}
        variables["WANDB_BASE_URL"] = f"http://127.0.0.1:{server.server_port}"
        variables |= {"WANDB_API_KEY": "0" * 40, "WANDB_MODE": "online", "WANDB_ERROR_REPORTING": "false"}
        try:
            yield server.runs, variables
        finally:
            server.shutdown()
