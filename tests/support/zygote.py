"""Python programs as forks of a process that has imported torch: 0.1 s of a core where a fresh process takes 7.

`Forked([sys.executable, "-m", "anabranch", ...])` takes the place of `subprocess.Popen`, and `run` that of
`subprocess.run`. The program finds what a fresh process has: its own arguments, environment, folder, standard
streams, session and signals, and it ends as one does. What differs: modules are there already and are not dismantled
at the end, `/proc` shows the zygote's command line and environment, and it is killed when the test's process dies.

The zygote has one thread and no event loop. Each process of tests starts its own when it first needs one, as
`python -m tests.support.zygote CONTROL PROXIES`. Both are sockets on which a message names modules to import first,
and may bring a child's standard streams, with one end of a line of its own. From that line the child reads what it is
to be; the zygote writes numbers into it: the child's pid and, later, its wait status. If the other end of the line is
closed, the child is killed. The second socket has a path, and serves `warm_starts.py`.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import importlib
import importlib.machinery
import importlib.util
import json
import logging
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, NamedTuple

from anabranch.queue.server._watchdog import _die_with_parent
from tests.support import proxy, stalls
from tests.support.proxy import WORD

ROOT = Path(__file__).parents[2]
FOREVER_S = 3600.0
TRAINS = {
    "evaluator",
    "export",
    "replay",
    "sample",
    "tests.support.training.ranks",
    "torch.distributed.run",
    "worker",
}
# The modules that a zygote imports for its children. The first are for programs without torch.
LIGHT = "uvloop anabranch.cli anabranch.admin.operate anabranch.host.up anabranch.host.scheduler.host"
HEAVY = f"""{LIGHT} torch._dynamo anabranch.workers.evaluator anabranch.frontends.task_runner.run
    anabranch.workers.export.sample anabranch.frontends.share_loop.launched"""
WITH_TRAINERS = f"""{HEAVY} transformers.trainer pytorch_lightning anabranch.frontends.attach
    anabranch.frontends.huggingface.callback anabranch.frontends.huggingface.shared_training
    anabranch.frontends.lightning.callback anabranch.frontends.lightning.shared_training"""


# --- in the test's process ------------------------------------------------------------------------------------


class Forked(subprocess.Popen[Any]):
    """`[sys.executable, "-m", MODULE, ...]` or `[sys.executable, SCRIPT, ...]` as a fork of the zygote."""

    def _parent(self, words: list[str]) -> tuple[socket.socket, str]:
        """The zygote to fork, and the modules that it imports first."""
        return _zygote().control, HEAVY if words[0] != "-m" or TRAINS & set(words[1:3]) else LIGHT

    def _execute_child(
        self,
        args: Any,
        executable: Any,
        preexec_fn: Any,
        close_fds: Any,
        pass_fds: Any,
        cwd: Any,
        env: Any,
        startupinfo: Any,
        creationflags: Any,
        shell: Any,
        p2cread: int,
        p2cwrite: int,
        c2pread: int,
        c2pwrite: int,
        errread: int,
        errwrite: int,
        restore_signals: Any,
        gid: Any,
        gids: Any,
        uid: Any,
        umask: Any,
        start_new_session: bool,
        *_: Any,
    ) -> None:
        """What `Popen` asks of the system, asked of the zygote."""
        python, *words = map(str, args)
        assert python == sys.executable, f"{python} is not the Python that runs the tests"
        order = {
            "words": words,
            "environment": dict(os.environ if env is None else env),
            "folder": os.fspath(cwd or os.getcwd()),
            "session": start_new_session,
        }
        self._heard: list[int] = []
        self._stopped = False
        self._hearing = threading.Lock()
        self._line, its = socket.socketpair()
        streams = [own if given == -1 else given for own, given in enumerate((p2cread, c2pwrite, errwrite))]
        zygote, modules = self._parent(words)
        socket.send_fds(zygote, [modules.encode()], [*streams, its.fileno()])
        its.close()
        self._line.sendall(json.dumps(order).encode() + b"\n")
        self._child_created = True
        self._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)

    def _hear(self, count: int, flags: int = 0) -> int | None:
        """The pid (1) or the status at its end (2); None if it has not come yet."""
        with self._hearing:
            while len(self._heard) < count:
                try:
                    said = self._line.recv(WORD, flags)
                except BlockingIOError:
                    return None
                if not said and not self._heard:
                    raise ChildProcessError("the zygote is dead")
                number = int.from_bytes(said, "little") if said else signal.SIGKILL
                if self._heard and os.WIFSTOPPED(number):
                    self._stopped = True
                else:
                    self._heard.append(number)
            return self._heard[count - 1]

    @property
    def pid(self) -> int:
        """Waits until the child is born. To start it does not, so that no event loop waits for imports."""
        number = self._hear(1)
        assert number is not None
        return number

    @pid.setter
    def pid(self, _: object) -> None:
        """`Popen` begins with None."""

    @property
    def was_stopped(self) -> bool:
        """Whether it ever was, as SIGSTOP does."""
        self.poll()
        return self._stopped

    def _try_wait(self, _: int) -> tuple[int, int]:
        status = self._hear(2, socket.MSG_DONTWAIT)
        if status is None:
            return 0, 0
        self._line.close()
        return self.pid, status

    def _wait(self, timeout: float | None) -> int:
        return super()._wait(FOREVER_S if timeout is None else timeout)  # it looks again and again

    def _internal_poll(self, *_: Any, **__: Any) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._wait(0.0)
        return self.returncode


class ForkedTrainer(Forked):
    """A fork of a second zygote, which has imported transformers and Lightning. No other program finds those there.

    `packages` is a folder that comes first on the path, for other versions of them. Each has a zygote of its own.
    """

    def __init__(self, command: list[str], *, env: dict[str, str], packages: str = "", **options: Any) -> None:
        self._path = os.pathsep.join(filter(None, [packages, str(ROOT)]))
        super().__init__(command, env={**env, "PYTHONPATH": self._path}, **options)

    def _parent(self, words: list[str]) -> tuple[socket.socket, str]:
        return _zygote(PYTHONPATH=self._path).control, WITH_TRAINERS


class ForkedWithTrainers(Forked):
    """A fork of that second zygote with the path of its own environment, for commands that load transformers."""

    def _parent(self, words: list[str]) -> tuple[socket.socket, str]:
        return _zygote(PYTHONPATH=str(ROOT)).control, WITH_TRAINERS


def run(
    command: list[str], *, timeout: float, popen: type[Forked] = Forked, **options: Any
) -> subprocess.CompletedProcess[Any]:
    """`subprocess.run(command, capture_output=True, check=False, ...)`."""
    with popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as child:
        try:
            out, errors = child.communicate(timeout=timeout)
        finally:
            child.kill()
    return subprocess.CompletedProcess(command, child.returncode, out, errors)


class _Zygote(NamedTuple):
    control: socket.socket  # our end
    address: str  # for proxies


def address(modules: str, **variables: str) -> str:
    """Return the path at which proxies reach a zygote, which imports the `modules` before it serves them."""
    zygote = _zygote(**variables)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(modules.encode(), zygote.address)
    return zygote.address


@functools.cache
def _zygote(**variables: str) -> _Zygote:
    """It ends with us: a closed control socket ends it, and its children with it."""
    ours, its = socket.socketpair()
    folder = tempfile.mkdtemp(prefix="zygote-")  # Other users cannot enter it.
    environment = {name: value for name, value in os.environ.items() if name != proxy.VARIABLE}
    with its, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as proxies:
        proxies.bind(path := f"{folder}/socket")
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.zygote", str(its.fileno()), str(proxies.fileno())],
            cwd=ROOT,
            env={**environment, **variables, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},  # forks copy none
            pass_fds=[its.fileno(), proxies.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for us alone
        )

    @atexit.register
    def end() -> None:
        ours.close()
        process.wait()
        shutil.rmtree(folder)

    return _Zygote(ours, path)


# --- in the zygote --------------------------------------------------------------------------------------------


def serve(control: socket.socket, proxies: socket.socket) -> dict[str, Any]:
    """Fork a child for each message. Returns in the children only: what this one is to be."""
    wakeup, wakeup_end = socket.socketpair()
    wakeup_end.setblocking(False)
    signal.set_wakeup_fd(wakeup_end.fileno())
    signal.signal(signal.SIGCHLD, lambda *_: None)
    lines: dict[int, socket.socket] = {}  # of those that live, by pid
    zygote = os.getpid()
    while True:
        source = _next_ready([wakeup, control, proxies], lines)
        if source is wakeup:
            wakeup.recv(4096)
            _bury(lines)
            continue
        modules, descriptors, _, _ = socket.recv_fds(source, 4096, 4)
        if not modules:
            break
        _preload(modules.decode().split())
        if not descriptors:
            continue
        line = socket.socket(fileno=descriptors.pop())
        if pid := os.fork():
            with contextlib.suppress(OSError):  # A proxy may have been killed already.
                line.sendall(pid.to_bytes(WORD, "little"))
            lines[pid] = line
            for descriptor in descriptors:
                os.close(descriptor)
            continue
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        _die_with_parent(zygote)
        for own, descriptor in enumerate(descriptors):
            os.dup2(descriptor, own)
            os.close(descriptor)
        for other in (wakeup, wakeup_end, control, proxies, *lines.values()):
            other.close()
        with line, line.makefile("rb") as said:
            order: dict[str, Any] = json.loads(said.readline())
        return order
    for pid in lines:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    os._exit(0)


def _next_ready(sources: list[socket.socket], lines: dict[int, socket.socket]) -> socket.socket:
    """Wait until one of the `sources` can be read, and meanwhile kill each child whose line is closed."""
    poll, children = select.poll(), {line.fileno(): pid for pid, line in lines.items()}
    for source in sources:
        poll.register(source, select.POLLIN)
    for descriptor in children:
        poll.register(descriptor, select.POLLHUP)
    while True:
        ready = dict(poll.poll())
        for descriptor in ready.keys() & children.keys():
            os.kill(children[descriptor], signal.SIGKILL)
            poll.unregister(descriptor)
        for source in sources:
            if source.fileno() in ready:
                return source


def _preload(modules: list[str]) -> None:
    gc.disable()  # Imports leave little garbage, and searching for it slows them down.
    for module in modules:
        importlib.import_module(module)
    gc.enable()
    gc.collect()
    gc.freeze()  # no child looks through all that, or copies it by doing so


def _bury(lines: dict[int, socket.socket]) -> None:
    """Say of every child that it ended, or was stopped; several may share one signal."""
    for pid, line in list(lines.items()):
        changed, status = os.waitpid(pid, os.WNOHANG | os.WUNTRACED)
        if changed:
            with contextlib.suppress(OSError):  # nobody listens any more
                line.sendall(status.to_bytes(WORD, "little"))
            if not os.WIFSTOPPED(status):
                lines.pop(pid).close()


# --- in a child -----------------------------------------------------------------------------------------------


def become(order: dict[str, Any]) -> None:
    """What a fresh interpreter does with its command line."""
    if order["session"]:
        os.setsid()
    own = sys.path[1 + len(_given_paths()) :]
    os.environ.clear()
    os.environ.update(order["environment"])
    os.chdir(order["folder"])
    sys.stdout = os.fdopen(1, "w", closefd=False)  # the old one knows what there was before: a file, and now a pipe
    first, *words = order["words"]
    sys.path[:] = [os.getcwd() if first == "-m" else str(Path(first).resolve().parent), *_given_paths(), *own]
    importlib.invalidate_caches()
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed()  # every child had the same state otherwise
    sys.argv, sys.orig_argv = (
        ["-m", *words[1:]] if first == "-m" else [first, *words],
        [sys.executable, first, *words],
    )
    if order.get("proxy"):
        sys.stdout.reconfigure(line_buffering=True)  # torchrun passes -u
        _customize()
    if first == "-m":
        sys.argv = words
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(first, run_name="__main__")


def _customize() -> None:
    """Run the `sitecustomize` of `anabranch launch`, and show it the imports that it has come too late for."""
    if (spec := importlib.machinery.PathFinder.find_spec("sitecustomize", _given_paths())) is None:
        return
    sys.modules["sitecustomize"] = hook = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(hook)
    for name in (hook.OPTIMIZERS, *hook.TRAINERS, *hook.TRACKERS):
        if name in sys.modules:
            hook._finder.after_import[name](sys.modules[name])


def _given_paths() -> list[str]:
    """What of `sys.path` the environment says."""
    return [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]


def _exit_early(statuses: list[int]) -> None:
    """As the last exit handler, skip the dismantling of the zygote's modules, which takes a second with a trainer."""
    if statuses:
        gc.collect()  # This closes the program's files.
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError, AttributeError):
                stream.flush()
        logging.shutdown()
        os._exit(statuses[0])


def main() -> None:
    stalls.enable_if_asked()
    statuses: list[int] = []
    atexit.register(_exit_early, statuses)
    try:
        become(serve(*(socket.socket(fileno=int(word)) for word in sys.argv[1:])))
    except SystemExit as ended:
        statuses += [ended.code or 0] if isinstance(ended.code, int | None) else []
        raise
    statuses.append(0)


if __name__ == "__main__":
    main()
