"""One life of a synchronizer, `python -m tests.support.faults.life ORDER`: it leads until it is killed, or a fault
strikes.

ORDER is JSON: {"life": 3, "url": ..., "spec": ..., "directory": ..., "checkpoints": ... or null, "payloads": ...}.
"""

from __future__ import annotations

import json
import logging
import sys
from pathlib import Path

from anabranch._util import faults
from anabranch._util.loops import run_async
from anabranch.orchestrator.options import LeadOptions
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.url import RunUrl
from anabranch.spec import parse_spec


def main(text: str) -> None:
    order = json.loads(text)
    logging.basicConfig(level=logging.INFO, format=f"life {order['life']} %(asctime)s %(message)s")
    faults.arm_from_environment()
    url, spec = RunUrl.parse(order["url"]), parse_spec(order["spec"])
    options = LeadOptions(checkpoints=order["checkpoints"], payloads=order["payloads"])
    run_async(Synchronizer(url, spec, directory=Path(order["directory"]), options=options).run())


if __name__ == "__main__":
    main(*sys.argv[1:])
