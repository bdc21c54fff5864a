"""The available main memory is the least that the machine and the process's control groups leave."""

import pytest

from anabranch.workers.model.host_memory import available_bytes

MACHINE = {"proc/meminfo": "MemTotal: 900 kB\nMemAvailable:     500 kB\n"}
SLURM = {
    "proc/self/cgroup": "0::/job/step\n",
    "sys/fs/cgroup/job/step/memory.max": "max\n",
    "sys/fs/cgroup/job/memory.max": "9000\n",
    "sys/fs/cgroup/job/memory.stat": "anon 2000\nfile 7000\nshmem 500\n",
}
OLD_CONTAINER = {
    "proc/self/cgroup": "5:cpu:/docker/a\n4:memory:/docker/a\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "4000\n",
    "sys/fs/cgroup/memory/memory.stat": "total_cache 3000\ntotal_rss 1000\ntotal_shmem 200\n",
}


@pytest.mark.parametrize(("files", "wanted"), [({}, 512_000), (SLURM, 6500), (OLD_CONTAINER, 2800)])
def test_the_tightest_limit_counts_with_a_tmpfs_but_without_the_cached_files(files, wanted, tmp_path):
    for name, text in (MACHINE | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert available_bytes(tmp_path) == wanted


def test_a_system_without_these_files_still_has_memory(tmp_path):
    assert available_bytes(tmp_path) > 2**20
