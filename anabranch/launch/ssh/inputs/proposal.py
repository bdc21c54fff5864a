"""Reads a command, the settings files that it names, and those that they name, for the paths that a script needs.

It only reads, and only proposes. The files may have come with a clone, so `cli/approval.py` asks the user.
"""

from __future__ import annotations

import os
import re
from collections import ChainMap, Counter, deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import dropwhile, islice
from pathlib import Path

from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import files_in
from anabranch.launch.ssh.connection.address import LOCAL
from anabranch.launch.ssh.inputs import earlier_outputs, settings_text, shell_paths, tool_settings
from anabranch.launch.ssh.inputs.settings_text import LISTS, SETTINGS, WRAPPERS, Value
from anabranch.launch.ssh.packaging import command as commands
from anabranch.launch.ssh.packaging import file_choice, variables
from anabranch.launch.ssh.packaging.named_paths import (
    Inputs,
    NamedPath,
    Spelling,
    belongs_to_machine,
    is_crowded,
    topmost,
)
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.packaging.secret_files import is_key
from anabranch.launch.ssh.remote.folder import ancestry

MAX_FILES = 200  # that are read
MAX_MENTIONED = 200
MAX_SINGLE_FILES = 8  # If a list names more files of one folder, that folder is proposed.

_DATA_KEY = re.compile(r"(\w+_)?(data|datasets?|train|val|valid|test|images|labels|annotations|model)")
_OUTPUT_KEY = re.compile(r"project|(\w+_)?results|training_folder|workspace_dir|output_\w*destination")
_IMPORT = re.compile(r"^(?:from|import) (\w+)", re.MULTILINE)
_PATTERN = re.compile(r"(?<![\w./~*-])[\w./~-]*\w/[\w./*-]*\*[\w./*-]*")  # also within a query
_CACHE_NAME = re.compile(r"""["'/]\.cache["'/]|user_cache_(dir|path)""")
_STARTUP_FILE = re.compile(r"/\.(\w*(rc|profile|history|login)|zshenv|config/(autostart|systemd))(/|$)")


@dataclass(frozen=True)
class _Source:
    """The origin of values that may be paths, such as the command or a settings file."""

    name: str  # for the user
    folder: str  # to which they may be relative, besides the project's folders
    is_certain: bool = True


def propose(
    folders: ProjectFolders,
    command: Sequence[str],
    machines: Collection[str],
    *,
    sent: Sequence[str] = (),
    passed: Collection[str] = (),
    ignored: Collection[str] = (),
    has_own_data: bool = False,
) -> Inputs:
    """Return what should travel besides the project. The keywords are --send, --env, --ignore and --own-data."""
    root = str(folders.root)
    assigned, words = commands.split_variables(command)
    search = _Search(folders, assigned, passed, ignored)
    search.run(words)
    inputs = search.inputs
    for record in earlier_outputs.resumed_launches(folders, words):  # A tool may take settings from a checkpoint.
        search.run(record.command)
        inputs.former_trees += record.trees
    typed = [str(folders.absolute(os.path.expanduser(path))) for path in sent]
    sent_inside = [path for path in typed if is_within(path, [root]) and os.path.exists(path)]
    left_out = file_choice.choose(
        folders.root, words, sent_inside, subfolder=folders.subfolder, lists_files=False
    ).ignored
    tops = {f"{root}/{name.rstrip('/')}" for name in left_out}
    above = {folder for top in tops for folder in ancestry(top)}
    is_local = set(machines) == {LOCAL}
    needed = []
    for named in (*inputs.paths, *earlier_outputs.find(folders.root, left_out)):
        if is_within(named.path, [root]):
            is_needed = named.path in above or (
                os.path.exists(named.path) and not tops.isdisjoint(ancestry(named.path))
            )
        else:
            is_needed = not is_local and not is_within(named.path, typed)
        is_private = has_own_data and not named.is_output
        if is_needed and not is_private and not is_within(named.path, inputs.accepted):
            needed.append(named)
    inputs.paths = _merged(needed, folders.root)
    earlier_outputs.approve_returned(folders.root, inputs.paths, machines)
    if is_local:  # Nothing leaves this machine.
        inputs.approve()
    if is_local or has_own_data:
        inputs.variables = []
        inputs.cut_short = []
    return inputs


def _merged(paths: list[NamedPath], root: Path) -> list[NamedPath]:
    """Replace many files by their folder, and leave out what another input or another output contains."""
    folders = Counter(os.path.dirname(path) for path in {named.path for named in paths} if os.path.isfile(path))
    while len(folders) > MAX_FILES and any(not is_crowded(os.path.dirname(one), root) for one in folders):
        folders = Counter(dict.fromkeys(map(partial(_folder_above, root), folders), MAX_SINGLE_FILES + 1))
    wholes = {
        folder for folder, count in folders.items() if count > MAX_SINGLE_FILES and not is_crowded(folder, root)
    }
    by_role: dict[bool, dict[str, NamedPath]] = {False: {}, True: {}}
    for named in sorted(paths, key=lambda named: not named.is_certain):
        if not named.is_output:
            named.path = next(filter(wholes.__contains__, ancestry(named.path)), named.path)
        by_role[named.is_output].setdefault(named.path, named)
    merged = [by_path[path] for by_path in by_role.values() for path in topmost(list(by_path))]
    for named in merged:
        if any(other.spelling != named.spelling and is_within(other.path, [named.path]) for other in paths):
            named.spelling = "any"
    return merged


def _folder_above(root: Path, folder: str) -> str:
    return folder if is_crowded(os.path.dirname(folder), root) else os.path.dirname(folder)


class _Search:
    """Searches a command and its settings files for the paths that the script needs, and fills in `inputs`."""

    def __init__(
        self, folders: ProjectFolders, assigned: Mapping[str, str], passed: Collection[str], ignored: Collection[str]
    ) -> None:
        self.inputs = Inputs(accepted=[str(folders.absolute(os.path.expanduser(path))) for path in ignored])
        self._folders = folders
        self._root = str(folders.root)
        self._start = str(folders.start)
        self._environment = {**os.environ, **assigned}
        self._passed = {*assigned, *passed}
        self._exported = set(variables.scripts_own(os.environ)) - self._passed - set(ignored)
        self._exported -= variables.service_settings(folders.start).keys()  # These travel in any case.
        self._arguments: dict[str, str] = {}  # the command's values, which replace those of the settings
        self._words: list[str] = []
        self._files: deque[tuple[str, bool]] = deque()
        self._queued: set[str] = set()

    def run(self, words: list[str]) -> None:
        """Search the command's words, the variables that it may read, and every settings file that turns up."""
        self._words = words
        scripts = [word for word in words if word.endswith((".py", *WRAPPERS))]
        text = "\n".join([" ".join(words), *(settings_text.read(os.path.join(self._start, one)) for one in scripts)])
        self._take_tool(tool_settings.of_command(text))
        for key, value in commands.values(words):
            self._arguments.setdefault(commands.plain_name(key), value)
            self._take(Value(key, value, value), _Source("the command", self._start))
        self._arguments.pop("", None)
        program = os.path.basename(words[0])
        if program == "make":
            self._take_shell_paths("Makefile", settings_text.read(os.path.join(self._start, "Makefile")))
        elif program in ("sh", "bash", "zsh", "dash"):
            self._take_shell_paths("the command", "\n".join(words[1:]))
        tools = ["torch", os.path.basename(words[0]).lower(), *_IMPORT.findall(text.lower())]
        read = variables.read_in(text) | set(re.findall(r"""["']([A-Z_\d]+)["']""", text))
        for name in sorted(self._passed | self._exported):
            prefix = name.partition("_")[0].lower()  # as in nnUNet_raw for nnUNetv2_train
            is_tools = len(prefix) > 3 and any(re.match(rf"{re.escape(prefix)}(v?\d|_|-|$)", tool) for tool in tools)
            if name in self._passed or is_tools or name in read:
                self._take_variable(name)
        while self._files:
            self._read(*self._files.popleft())
        self._take_own_caches()

    def _take_own_caches(self) -> None:
        """Propose `~/.cache/nanochat` for a project with the package `nanochat`, whose code computes that path."""
        root = self._folders.root
        packages = (file.parent for pattern in ("*/__init__.py", "src/*/__init__.py") for file in root.glob(pattern))
        for package in sorted(packages):
            cache = f"~/.cache/{package.name}"
            is_named = (_CACHE_NAME.search(settings_text.read(str(file))) for file in package.glob("*.py"))
            if os.path.isdir(os.path.expanduser(cache)) and any(is_named):
                self._take(Value("path", cache, cache), _Source(self._shown(str(package)), self._start, False))

    def _take_tool(self, tool: tool_settings.ToolSettings | None) -> None:
        if tool is None:
            return
        self.inputs.paths.append(NamedPath(path=tool.path, origin="the tool", is_certain=False, spelling="any"))
        self.inputs.contents[tool.path] = tool.content
        self.inputs.settings.append(tool.path)
        self.inputs.bases.append(tool.base)
        self.inputs.spellings[tool.base] = tool.base
        self._take(Value("output", tool.output, tool.output), _Source(tool.path, self._start, is_certain=False))

    def _take_shell_paths(self, name: str, code: str) -> None:
        from_script = dropwhile(lambda word: os.path.basename(word) != os.path.basename(name), self._words)
        given = {str(number): word for number, word in enumerate(from_script)}
        for path in shell_paths.sought_in(code, self._start, self._environment | given):
            self.inputs.of_shell.setdefault(path, name)
            relative = os.path.relpath(path, self._start)  # An absolute one would count as written in the script.
            self._take(Value("path", relative, relative), _Source(name, self._start))

    def _take_wildcards(self, text: str, source: _Source) -> None:
        for pattern in set(_PATTERN.findall(text)) - self.inputs.of_wildcards.keys():
            if is_within(os.path.normpath(os.path.join(self._start, pattern)), [self._root]):
                matches = shell_paths.matches_of(pattern, self._start)
                self.inputs.of_wildcards[pattern] = dict.fromkeys(matches, source.name)

    def _take_variable(self, name: str) -> None:
        value = self._environment.get(name, "")
        if not variables.scripts_own({name: value}):
            return
        self._take(Value(name, value, value), _Source(f"${name}", self._start))
        if name in self._exported and name not in self.inputs.variables:
            self.inputs.variables.append(name)

    def _read(self, path: str, is_certain: bool) -> None:
        """Propose the paths and variables that one settings file or script names."""
        values, is_cut = settings_text.values_of(path)
        if path.lower().endswith(LISTS):  # Their other values are data.
            values = [value._replace(key="") for value in values if value.text.startswith(("/", "~/", "./", "../"))]
        own = {value.key: value.text for value in reversed(values) if value.key not in value.text.partition("$")[2]}
        known = ChainMap(self._arguments, own, self._environment)
        name = self._shown(path)
        if path.endswith(WRAPPERS):
            self._take_shell_paths(name, settings_text.read(path))
        is_code = path.endswith(".py")
        names_a_path = False
        for value in dict.fromkeys(values):
            key = commands.plain_name(value.key)
            is_replaced = key in self._arguments and "$" not in value.text
            if is_replaced and (is_code or commands.is_output_option(key)):
                continue
            for variable in self._exported.intersection(settings_text.variables_in(value.text)) - own.keys():
                self._take_variable(variable)
            source = _Source(name, os.path.dirname(path), is_certain and not (is_code or is_replaced))
            names_a_path |= self._take(value._replace(text=settings_text.expanded(value.text, known)), source)
        if names_a_path and not is_code:
            self.inputs.settings.append(path)
        if names_a_path and is_cut:  # A long file without any is data.
            self.inputs.cut_short.append(name)

    def _take(self, value: Value, source: _Source) -> bool:
        """Return whether the value is a path of this machine."""
        if "*" in value.text:
            self._take_wildcards(value.text, source)
        with suppress(OSError, ValueError):  # It has a null, or is too long for a path.
            key = commands.plain_name(value.key)
            is_output = commands.is_output_option(key) or _OUTPUT_KEY.fullmatch(key) is not None
            text = re.sub(r"/[^/]*([*?{]|\$).*", "", value.text)  # A pattern stands for its folder.
            path = self._locate(key, value.text, source, may_be_new=False)
            path = path or self._locate(key, text, source, may_be_new=is_output or commands.may_be_output_option(key))
            is_absolute = text.startswith(("/", "~/")) and not text.startswith("//")
            if (
                is_absolute
                and len(self.inputs.mentioned) < MAX_MENTIONED
                and not is_crowded(text, self._folders.root)
            ):
                self.inputs.mentioned.append(text)
            if path:
                if is_absolute:
                    self.inputs.spellings[(value.written if text == value.text else text).rstrip("/")] = path
                self._add(path, key, value, source, is_output=is_output)
            return bool(path)
        return False

    def _locate(self, key: str, text: str, source: _Source, *, may_be_new: bool) -> str:
        """Return the path that a value means, or "". A bare word needs a key that takes a path."""
        takes_path = may_be_new or commands.is_path_option(key) or _DATA_KEY.fullmatch(key)
        if not text.strip("./") or "://" in text or not (takes_path or "/" in text or "." in text):
            return ""
        bases = (self._start, *self.inputs.bases, source.folder, self._root)
        candidates = [os.path.normpath(os.path.join(base, os.path.expanduser(text))) for base in bases]
        found = [path for path in dict.fromkeys(candidates) if os.path.isfile(path) or os.path.isdir(path)]
        if not found and may_be_new and _can_be_made(candidates[0]):
            found = candidates
        if not found:
            return ""
        real = os.path.realpath(found[0])
        if real == self._root:
            return real
        if self._is_off_limits(found[0]) or self._is_off_limits(real):
            return ""
        return real if is_within(found[0], [self._root]) or is_within(real, [self._root]) else found[0]

    def _is_off_limits(self, path: str) -> bool:
        """Only --send can name such a path."""
        root = self._folders.root
        if is_crowded(path, root) or belongs_to_machine(path, root) or _STARTUP_FILE.search(path):
            return True
        return any(is_key(above) for above in (Path(path), *Path(path).parents) if not root.is_relative_to(above))

    def _add(self, path: str, key: str, value: Value, source: _Source, *, is_output: bool) -> None:
        """Propose a path. An input also brings its folder of labels, and may be a further settings file."""
        if Path(path) in self._folders.upward:
            return
        spelling: Spelling = "absolute" if value.text.startswith("/") else "relative"
        if re.match(r"~|\$\{?(oc\.env:)?HOME\b", value.written):
            spelling = "home"
        named = NamedPath(
            path=path, origin=source.name, is_output=is_output, is_certain=source.is_certain, spelling=spelling
        )
        self.inputs.paths.append(named)
        if is_output:
            return
        before, images, after = f"{path}/".rpartition("/images/")
        labels = f"{before}/labels/{after if os.path.isdir(path) else ''}".rstrip("/")
        if images and os.path.isdir(labels) and not self._is_off_limits(os.path.realpath(labels)):  # as YOLO has it
            self.inputs.paths.append(named.model_copy(update={"path": labels}))
        self._queue(path, is_certain=source.is_certain)
        if "conf" in key:  # Hydra composes the files of such a folder.
            for name, _ in islice(files_in(path), MAX_FILES + 1):
                self._queue(f"{path}/{name}", is_certain=False)

    def _queue(self, path: str, *, is_certain: bool) -> None:
        is_text = path.lower().endswith((*SETTINGS, *LISTS, *WRAPPERS, ".py"))
        if not is_text or path in self._queued:
            return
        self._queued.add(path)
        if len(self._queued) <= MAX_FILES:
            self._files.append((path, is_certain))
        else:
            self.inputs.cut_short.append(self._shown(path))

    def _shown(self, path: str) -> str:
        return os.path.relpath(path, self._start) if is_within(path, [self._root]) else path


def _can_be_made(path: str) -> bool:
    """A path such as `/scratch/run`, of which nothing exists here, is meant for the machines."""
    existing = next(above for above in Path(path).parents if above.exists())
    return existing != existing.parent and existing.is_dir() and os.access(existing, os.W_OK)
