"""A Hub on loopback that answers `create_repo` and commits of small files, and lists those in a file."""

import base64
import json
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

COMMIT = "0" * 40


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply({}, status=404)

    def do_HEAD(self):
        self.reply({}, status=404)

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        repository = f"http://127.0.0.1:{self.server.server_port}/user/model"
        if "/preupload/" in self.path:
            paths = [file["path"] for file in json.loads(body)["files"]]
            self.reply({"files": [{"path": path, "uploadMode": "regular", "shouldIgnore": False} for path in paths]})
        elif "/commit/" in self.path:
            self.note_commit([json.loads(line)["value"] for line in body.splitlines()])
            self.reply({"commitUrl": f"{repository}/commit/{COMMIT}", "commitOid": COMMIT})
        else:
            self.reply({"url": repository})

    def note_commit(self, values):
        header, *files = values
        commit = {"message": header["summary"], "files": {file["path"]: file["content"] for file in files}}
        with self.server.log.open("a") as log:
            log.write(json.dumps(commit) + "\n")

    def reply(self, answer, status=200):
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("X-Error-Code", "EntryNotFound")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    def log_message(self, *_):
        pass


def serve(log):
    """Send this process's pushes to a new server. The servers of several processes may share one `log`."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.log = Path(log)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    os.environ["HF_ENDPOINT"] = f"http://127.0.0.1:{server.server_port}"
    os.environ.update(HF_HUB_OFFLINE="0", HF_HUB_DISABLE_XET="1", HF_HUB_DISABLE_TELEMETRY="1", HF_TOKEN="hf_none")
    if "huggingface_hub.hf_api" in sys.modules:  # A zygote has imported it, with the real address.
        hub = sys.modules["huggingface_hub.hf_api"]
        hub.api.endpoint = hub.constants.ENDPOINT = os.environ["HF_ENDPOINT"]
        hub.constants.HF_HUB_OFFLINE = False


def commits(log):
    """Return each commit's message, and the contents of its files by their names."""
    lines = Path(log).read_text().splitlines() if Path(log).exists() else []
    return [
        (commit["message"], {name: base64.b64decode(content) for name, content in commit["files"].items()})
        for commit in map(json.loads, lines)
    ]
