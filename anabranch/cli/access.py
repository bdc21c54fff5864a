"""Commands for access control."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from anabranch._util.loops import run_async
from anabranch.cli import common
from anabranch.errors import UsageError
from anabranch.queue.client.url import RunUrl


def _joining(text: str) -> RunUrl:
    """Return the URL that remote workers use, even if this machine has a more direct one."""
    folder = common.folder_of(text)
    if folder is not None:
        return RunUrl.parse(common.joining_url(folder))
    return common.run_url(text)


def _note(notes: list[str]) -> None:
    for note in notes:
        typer.echo(f"note: {note}", err=True)


@common.app.command()
def invite(
    name: Annotated[str, typer.Option("--name", help="The only member name that the invitation allows.")],
    url: common.Url = "",
    flag: Annotated[str, typer.Option("--url", help="Alternative to the URL argument.", metavar="URL|DIR")] = "",
    expires_s: Annotated[
        float | None,
        typer.Option("--expires", help="Lifetime of the invitation, such as 7d. Default: unlimited.", min=1.0),
    ] = None,
) -> None:
    """Create credentials for one worker and print its join command.

    The credentials allow joining the run under the given name, and nothing else.
    """
    from anabranch.admin.invitations import invite as make
    from anabranch.admin.invitations import preparations
    from anabranch.admin.operate import has_task
    from anabranch.host.run_setup.remembered import Remembered

    where = flag or url
    needs = run_async(preparations(common.running_url(where)))
    folder = common.folder_of(where)
    if folder is None:
        script = None
    else:
        script = Remembered(folder).awaits_script()
    if script is None:
        script = not run_async(has_task(common.running_url(where)))
    invitation, password, notes = run_async(make(common.running_url(where), name, expires_s))
    own = _joining(where)
    line = own.without_certificate().with_user(invitation.user, password)
    typer.echo(common.join_line(str(line), script=script))
    if own.without_certificate() != own:
        notes.append(f"{name} also needs a client certificate: add &ssl_certfile=FILE&ssl_keyfile=FILE to that URL")
    _note([*notes, *needs, f"{name} is invited {invitation.ends}; `anabranch revoke` withdraws the invitation"])


@common.app.command()
def share(
    url: common.Url = "",
    data: Annotated[
        Path | None, typer.Option(help="The data file or folder on this machine. Default: task.options.data.")
    ] = None,
    stop: Annotated[bool, typer.Option("--stop", help="Delete the shared data from the server.")] = False,
) -> None:
    """Let members download the run's dataset, of at most 1 GB.

    The server keeps a compressed copy of task.options.data and eval_data, which every invited member can read.
    """
    from anabranch.admin import dataset_upload

    if not stop:
        typer.echo("\n".join(run_async(dataset_upload.share(common.running_url(url), data))))
        return
    if data is not None:
        raise UsageError("--stop and --data cannot be combined: choose one")
    run_async(dataset_upload.stop_sharing(common.running_url(url)))
    typer.echo("the data is no longer shared; workers keep the copies that they have downloaded")


@common.app.command()
def revoke(words: common.UrlAndName) -> None:
    """Revoke an invitation, disconnecting and stopping its worker."""
    from anabranch.admin.invitations import revoke as end

    url, name = common.where_and_what(words, "a member's name")
    _note(run_async(end(common.running_url(url), name)))
    typer.echo(f"revoked the invitation of {name}")


@common.app.command()
def invitations(url: common.Url = "", as_json: common.AsJson = False) -> None:
    """List the run's invitations and their expiry times."""
    from anabranch.admin.invitations import invitations as read

    found = run_async(read(common.running_url(url)))
    if as_json:
        typer.echo(json.dumps(found))
        return
    width = max((len(invitation["name"]) for invitation in found), default=0)
    for invitation in found:
        typer.echo(f"{invitation['name']:<{width}}  {invitation['ends']}")
    if not found:
        typer.echo("no invitations; create one with: anabranch invite --name NAME")


@common.app.command()
def acl(
    url: common.Url = "",
    install: Annotated[
        bool, typer.Option("--install", help="Create the users with new passwords and print their URLs.")
    ] = False,
) -> None:
    """Print least-privilege ACL users for your own server."""
    from anabranch.admin.invitations import install_roles, role_lines

    if not install:
        for line in role_lines(common.run_url(url)):
            typer.echo(line)
        return
    made, notes = run_async(install_roles(common.running_url(url)))
    for role, where in made.items():
        typer.echo(f"{role}: {where}")
    _note(notes)
