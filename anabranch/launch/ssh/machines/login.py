"""Shell code that gives a machine's commands the environment of a login, which `ssh HOST COMMAND` lacks.

The user's shell runs once for each connection, and saves its variables in a private file. That file never leaves the
machine, since it may hold the machine's own secrets, and it is deleted when the connection ends.
"""

from __future__ import annotations

from shlex import quote

# Most start-up files return early unless the shell is interactive. One that then replaces the shell, as with tmux,
# leaves the file empty, and tcsh accepts no other option beside -l. So three kinds of shell are tried, each for 10 s.
_CAPTURE = """
ANABRANCH_LOGIN=$(mktemp "$PWD/login.XXXXXX") || ANABRANCH_LOGIN=/dev/null
export ANABRANCH_LOGIN
trap '[ -f "$ANABRANCH_LOGIN" ] && rm -f "$ANABRANCH_LOGIN"' EXIT; trap exit HUP TERM PIPE
save='file=$ANABRANCH_LOGIN; unset ANABRANCH_LOGIN PWD OLDPWD SHLVL _; export -p >"$file"'
for options in "-l -i" -l -i; do
    [ -s "$ANABRANCH_LOGIN" ] && break
    (cd; exec "${SHELL:-sh}" $options -c "/bin/sh -c '$save'") >/dev/null 2>&1 &
    looks=0
    while kill -0 $! 2>/dev/null; do
        [ $((looks += 1)) -gt 500 ] && kill -9 $!
        sleep 0.02 2>/dev/null || { sleep 1; looks=$((looks + 50)); }
    done
done
[ -s "$ANABRANCH_LOGIN" ] && echo "@login $ANABRANCH_LOGIN"
"""
# `conda run` also applies the environment's activation scripts, which may set CUDA_HOME or a compiler.
_CONDA = """
for conda in "$CONDA_EXE" "$MAMBA_EXE" conda mamba micromamba "$HOME"/mini*/bin/conda "$HOME"/anaconda*/bin/conda \\
    /opt/conda/bin/conda; do
    command -v "$conda" >/dev/null 2>&1 || continue
    (cd; "$conda" run {choice} /bin/sh -c "$save") >/dev/null 2>&1 || continue
    {restore}
    echo "@login $ANABRANCH_LOGIN"; echo "@conda $CONDA_PREFIX"
    break
done
"""
# An offline machine can use only the models that it has, so its cache stays. So does the hub's login.
_CACHES = """
if [ -z "$XDG_CACHE_HOME" ]; then
    hub=$HOME/.cache/huggingface
    [ -z "$HF_HOME" ] && [ "${{HF_HUB_OFFLINE:-0}}" != 0 ] && [ -d "$hub/hub" ] && export HF_HOME="$hub"
    [ -z "$HF_HOME$HF_TOKEN_PATH" ] && [ -f "$hub/token" ] && export HF_TOKEN_PATH="$hub/token"
    export XDG_CACHE_HOME={folder}/.cache
fi
: "${{UV_PYTHON_INSTALL_DIR:=$XDG_CACHE_HOME/uv-python}}" "${{TRITON_CACHE_DIR:=$XDG_CACHE_HOME/triton}}"
export UV_PYTHON_INSTALL_DIR TRITON_CACHE_DIR
"""
# The machine's cache lends its datasets from the Hub, which are named `owner___name` unless they are old.
_DATASETS = """
cached=${{HF_DATASETS_CACHE:-${{HF_HOME:-${{XDG_CACHE_HOME:-$HOME/.cache}}/huggingface}}/datasets}}
export HF_DATASETS_CACHE={folder}; mkdir -p "$HF_DATASETS_CACHE"
for one in "$cached"/*; do
    case ${{one##*/}}:${{HF_DATASETS_OFFLINE:-${{HF_HUB_OFFLINE:-0}}}} in
        *___*) ;;
        *:0|arrow:*|csv:*|downloads:*|generator:*|json:*|parquet:*|text:*|webdataset:*|*folder:*) continue ;;
    esac
    [ -d "$one" ] && [ ! -e "$HF_DATASETS_CACHE/${{one##*/}}" ] && ln -s "$one" "$HF_DATASETS_CACHE" 2>/dev/null
done
"""


def capture(conda_environment: str) -> str:
    """Save and apply the variables. `conda_environment` is a name, a path or ""."""
    restore = _restore('"$ANABRANCH_LOGIN"')
    script = _CAPTURE + restore
    if "/" in conda_environment:
        script += _CONDA.format(choice=f"-p {expanded(conda_environment)}", restore=restore)
    elif conda_environment:
        script += _CONDA.format(choice=f"-n {quote(conda_environment)}", restore=restore)
    return script


def preamble(login_file: str, cache_parent: str) -> str:
    """Return what precedes each later script. The caches that the login leaves open go to any `cache_parent`."""
    script = _restore(quote(login_file)) if login_file else ""
    if cache_parent:
        script += _CACHES.format(folder=quote(cache_parent))
    return script


def own_datasets_cache(folder: str) -> str:
    """Return code after which `datasets` keeps its copies of the user's rows in this folder."""
    return _DATASETS.format(folder=quote(folder))


def expanded(path: str) -> str:
    """Quote a path for a machine's shell. A relative one begins in the home folder there."""
    if path.startswith("/"):
        return quote(path)
    return f'"$HOME"/{quote(path.removeprefix("~").lstrip("/"))}'


def _restore(quoted_file: str) -> str:
    """/etc/profile replaces the PATH that a container's SSH server has set, so that one is kept at the end."""
    return f"before=$PATH; command . {quoted_file} 2>/dev/null; PATH=$PATH:$before\n"
