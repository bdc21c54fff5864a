"""What `anabranch scrub` leaves of the facts of 0.8. `tests/released/test_two_jobs.py` scrubs a whole folder."""

import zlib

import pytest

from anabranch.host.scheduler.scrub import Scrubber
from anabranch.queue.protocol.host import Outline
from anabranch.queue.protocol.messages import pack, unpack
from tests.support.canaries import found_in

CANARIES = {"token": "hf_MadeUp", "patient": "jane_doe", "salary": 70123.45, "best": 0.918273, "rate": 0.0123456}
CHANGES = [
    [["local", "token"], "set", "hf_MadeUp", None],
    [["local", "seen", "jane_doe"], "set", 1, None],
    [["local", "last"], "append", ["dict", "jane_doe", 1], 0],
    [["local", "best"], "set", 0.918273, None],
    [["optimizer", 0, 0, "lr"], "set", 0.0123456, None],
]
FACTS = {
    "data": {"values": [[70123.45, 70123.45]]},
    "outline 0123456789 at 0": zlib.compress(b"jane_doe"),
    "evaluation at 4": [["result", {"eval_loss": 0.5, "eval_sample": "jane_doe"}]],
    "passed epoch 0": [
        [],
        {"declared": "a text"},
        zlib.compress(pack({"values": CHANGES, "files": [["jane_doe", 4]]})),
    ],
}


@pytest.mark.parametrize(("own_data", "left"), [(False, {"best", "rate"}), (True, {"rate"})])
def test_only_what_workers_still_send_is_left(own_data, left):
    job = {"recipe": {"steps": 8}, "dataset_items": 9, "facts": [{key: pack(one) for key, one in FACTS.items()}]}
    state = {"job": job, "data": {"fingerprint": "ab" * 32}, "departed": [{"gone": "a left: KeyError: 'jane_doe'"}]}
    assert found_in(pack({"state": state}), CANARIES) == CANARIES.keys()
    scrubber = Scrubber([Outline(steps=8, batch=1, own_data=own_data, code={"the script": "0123456789"})])
    core = scrubber.core(pack({"state": state}))
    assert found_in(core, CANARIES) == left
    assert scrubber.core(core) == core
    _, declared, effects = unpack(unpack(core)["state"]["job"]["facts"][0]["passed epoch 0"])
    assert (declared, "built" in unpack(zlib.decompress(effects))) == ({"declared": "a text"}, True)
