"""Compiled kernels and packed updates change the speed and memory of a merge, and none of its bits."""

import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from anabranch.errors import UnusablePayload
from anabranch.merge import kernels
from anabranch.merge.agreement import RecentDirection
from anabranch.merge.codecs import INTEGER_BITS, SHARING, decode, encode
from anabranch.merge.fragments import Fragment, TensorSpec
from anabranch.merge.gradient_sum import add_gradients, quantize
from anabranch.merge.merger import inspect
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.packed import PACKED_ABOVE, PackedUpdate, open_update
from anabranch.merge.version_parts import complete, differ, follow, lack, split
from anabranch.model import merger_for
from anabranch.spec import parse_spec

SHAPES = {"bias": (7,), "wide": (260, 551), "experts": (3, 17, 33), "tall": (1501, 261)}
BUFFERS = TensorSpec("mean", (5,), "statistic"), TensorSpec("count", (1,), "counter")
FRAGMENT = Fragment(0, (*(TensorSpec(*named) for named in SHAPES.items()), *BUFFERS))
SIZE, EXACT = FRAGMENT.size, FRAGMENT.exact


def noise(seed, scale=1.0):
    return np.random.default_rng(seed).standard_normal(SIZE, np.float32) * np.float32(scale)


@pytest.fixture
def use_compiled(monkeypatch):
    monkeypatch.setattr(kernels, "_is_loaded", False)

    def switch():
        monkeypatch.setattr(kernels, "COMPILED_FROM", 0)
        assert kernels.kernels_for(1).__name__.endswith(".compiled")

    return switch


def all_results(rule, scale, read, map_blocks=map):
    old, merger = VersionData(noise(0, scale)), merger_for(parse_spec({"merge": {"matrix": rule}}))
    payloads = [encode("int4", noise(seed, scale / 50), EXACT) for seed in (1, 2, 3)]
    updates = [read("int4", payload, SIZE, EXACT) for payload in payloads]
    new = next_version(merger, FRAGMENT, old, updates, [1, 2, 3], broadcast="int4", map_blocks=map_blocks)
    rest = lack(new.theta, new.worker_weights, EXACT)
    followed = follow(split(old.theta, EXACT)[0], new.difference, SIZE, EXACT)
    np.testing.assert_array_equal(*(decode("bf16", copy, SIZE, EXACT) for copy in (followed, new.worker_weights)))
    np.testing.assert_array_equal(complete(new.worker_weights, rest, SIZE, EXACT), new.theta)
    arrays = [
        *payloads,
        followed,
        new.theta,
        new.worker_weights,
        new.difference,
        rest,
        RecentDirection(FRAGMENT, 0).sample(updates[0]),
    ]
    return [hash(array.tobytes()) for array in arrays if array is not None], inspect(
        FRAGMENT, updates[0], max_norm=None
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "scale"),
    [("auto", 1), ("lift", 1), ("average", 1), ("auto", 0), ("auto", 1e-36), ("radial", 1e-41), ("auto", 1e36)],
)
def test_the_fast_path_has_the_bits_of_the_plain_one(rule, scale, use_compiled):
    expected = all_results(rule, scale, decode)
    use_compiled()
    with ThreadPoolExecutor(3) as threads:
        assert all_results(rule, scale, open_update, threads.map) == expected


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("bits", [0x7F800000, 0xFF800000, 0x7FC00000, 0x7FFFFFFF, 0xFFFFFFFF], ids=hex)
def test_non_finite_values_are_refused_after_quantization(bits, compiled, use_compiled):
    """CUDA's NaN has all mantissa bits set, so rounding its scale up must not carry into the sign."""
    if compiled:
        use_compiled()
    update = noise(0)
    update.view(np.uint32)[1000] = bits
    with pytest.raises(UnusablePayload, match="'wide' has non-finite"):
        inspect(FRAGMENT, open_update("int4", encode("int4", update, EXACT), SIZE, EXACT), max_norm=None)


@pytest.mark.parametrize("scale", [1, 0, 1e-41, 1e36])
def test_a_float32_base_gets_the_same_bits_from_both_kernels(scale, use_compiled):
    def results():
        before = noise(0, scale).view(np.uint8).data
        step = differ(before, noise(0, scale) + noise(1, scale / 50), EXACT)
        rest = lack(step.theta, step.worker_weights, EXACT)
        np.testing.assert_array_equal(complete(step.worker_weights, rest, SIZE, EXACT), step.theta)
        assert follow(before, step.difference, SIZE, EXACT) == step.worker_weights
        return [hash(array.tobytes()) for array in (step.theta, step.worker_weights, step.difference, rest)]

    expected = results()
    use_compiled()
    assert results() == expected


@pytest.mark.parametrize("scale", [1, 0, 1e-41, 1e36])
@pytest.mark.parametrize("codec", INTEGER_BITS)
def test_error_feedback_gets_the_same_bits_from_both_kernels(codec, scale, use_compiled):
    def results():
        residual = np.zeros(SIZE + -SIZE % SHARING, np.uint16)
        payloads = [bytes(quantize([noise(seed, scale)], residual, INTEGER_BITS[codec])) for seed in range(3)]
        first_code = 2 * residual.size // SHARING if codec == "int4" else 0  # Its scales are lowered.
        assert payloads[0][first_code:] == encode(codec, noise(0, scale))[first_code:]
        total = add_gradients([(codec, memoryview(one)) for one in payloads], residual.size, None).payload
        decoded = decode(codec, total, residual.size)
        return [hash(bytes(data)) for data in (*payloads, residual, total, decoded)]

    expected = results()
    use_compiled()
    assert results() == expected


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("bits", [0x7F800000, 0xFF800000, 0x7FC00000, 0x7FFFFFFF, 0xFFFFFFFF], ids=hex)
@pytest.mark.parametrize("codec", INTEGER_BITS)
def test_error_feedback_passes_an_overflow_on_only_once(codec, bits, compiled, use_compiled):
    if compiled:
        use_compiled()
    gradient = noise(0)
    gradient.view(np.uint32)[1000] = bits
    residual = np.zeros(SIZE + -SIZE % SHARING, np.uint16)
    assert not np.isfinite(decode(codec, quantize([gradient], residual, INTEGER_BITS[codec]), SIZE)[1000])
    assert np.isfinite(decode(codec, quantize([noise(1)], residual, INTEGER_BITS[codec]), SIZE)).all()


def test_a_payload_of_the_wrong_size_is_refused():
    with pytest.raises(UnusablePayload, match="expected"):
        open_update("int4", encode("int4", noise(0), EXACT)[:-1], SIZE, EXACT)


@pytest.mark.parametrize("compiled", [False, True])
def test_a_difference_that_overflows_leaves_the_weights_unrounded(compiled, use_compiled):
    if compiled:
        use_compiled()
    theta, merger = noise(0), merger_for(parse_spec({}))
    theta[0] = 3e38
    old, updates = VersionData(theta, None, split(-theta, EXACT)[0]), [noise(1, 0.01)]
    new, whole = (next_version(merger, FRAGMENT, old, updates, [1], broadcast=kind) for kind in ("int4", "bf16"))
    assert new.difference is None
    np.testing.assert_array_equal(new.theta, whole.theta)


def test_memory_does_not_grow_with_the_number_of_workers():
    payload, old, peaks = encode("int4", noise(1), EXACT), VersionData(noise(0)), []
    for workers in (2, 16):
        tracemalloc.start()
        updates = [PackedUpdate(payload, SIZE, EXACT) for _ in range(workers)]
        next_version(merger_for(parse_spec({})), FRAGMENT, old, updates, [1] * workers, broadcast="int4")
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < peaks[0] + SIZE


def test_small_vectors_get_the_compiled_kernels_once_a_large_one_has_loaded_them(use_compiled):
    names = [kernels.kernels_for(size).__name__.rpartition(".")[2] for size in (1, kernels.COMPILED_FROM, 1)]
    assert names == ["plain", "compiled", "compiled"]


def test_without_numba_the_plain_kernels_are_used_with_a_warning(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "numba", None)
    monkeypatch.delitem(sys.modules, "anabranch.merge.kernels.compiled", raising=False)
    assert kernels._load.__wrapped__("compiled").__name__.endswith(".plain")
    assert "cannot load numba" in caplog.text


@pytest.mark.parametrize(("suffix", "kept_bytes"), [("nbi", 0), ("nbi", 30), ("nbc", 0), ("nbc", 500)])
@pytest.mark.slow
def test_a_truncated_cache_file_is_replaced(tmp_path, monkeypatch, suffix, kept_bytes):
    compiled = kernels._load("compiled")

    def build():
        return compiled._compiled("u2:1 u2:1", "f4:1")(compiled.combine.py_func)

    monkeypatch.setattr("numba.config.CACHE_DIR", str(tmp_path))
    build()
    [file] = tmp_path.rglob(f"*.{suffix}")
    file.write_bytes(file.read_bytes()[:kept_bytes])
    out = np.zeros(1, np.float32)
    build()(*np.full((2, 1), 0x3F80, np.uint16), out)
    assert out == 2
    assert build().stats.cache_hits


def test_only_a_large_update_stays_packed():
    assert SIZE > PACKED_ABOVE  # The other tests rely on that.
    for size, kind in ((PACKED_ABOVE, np.ndarray), (PACKED_ABOVE + 1, PackedUpdate)):
        assert isinstance(open_update("int4", encode("int4", np.ones(size, np.float32)), size), kind)
