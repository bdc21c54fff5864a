"""`python run_notebook.py CELLS.json` runs cells in a real kernel, and prints the output of each as a JSON list."""

import json
import sys
import tempfile
from pathlib import Path

import nbformat
from jupyter_client.manager import AsyncKernelManager
from nbclient import NotebookClient

notebook = nbformat.v4.new_notebook(
    cells=list(map(nbformat.v4.new_code_cell, json.loads(Path(sys.argv[1]).read_text())))
)
with tempfile.TemporaryDirectory() as sockets:
    manager = AsyncKernelManager(transport="ipc", ip=f"{sockets}/kernel")
    NotebookClient(notebook, km=manager, allow_errors=True, timeout=600).execute(cleanup_kc=True)
texts = [[one.get("text") or one.get("evalue", "") for one in cell.outputs] for cell in notebook.cells]
sys.stdout.write(json.dumps(list(map("".join, texts))))
