"""The exception hierarchy. A message names the key, the offending value, the allowed values and the remedy.

```text
AnabranchError
├── UsageError: SpecError, UrlError, DatasetMismatch
├── ServerError: UnsuitableServer, CommandRefused, WrongCertificate, InvitationOver, ReplyTooLong, ServerUnreachable
├── MessageError: MalformedMessage, OversizedMessage, SchemaMismatch
├── PayloadError: BlobMissing, BlobCorrupt, UnusablePayload, StateUnusable
├── MemberRefused: LayoutMismatch
├── MachineFailed: ConnectionLost
├── IslandBroken
├── LeadershipLost: Fenced, ServerChanged, ServerUnfit
└── CheckpointError
```
"""

from __future__ import annotations


class AnabranchError(Exception):
    """Base class of all errors that Anabranch raises deliberately."""


class UsageError(AnabranchError):
    """An argument, input file or setting is invalid."""


class SpecError(UsageError):
    """Settings (`run.toml`, `--set` or stored) have an unknown key, a wrong type or an invalid combination."""


class UrlError(UsageError):
    """A run URL is not of the form `redis[s]://[user:password@]host[:port]/DB?run=NAME`."""


class DatasetMismatch(UsageError):
    """A worker's dataset differs from the run's shared dataset."""


class ServerError(AnabranchError):
    """The Redis or Valkey server cannot be used."""


class UnsuitableServer(ServerError):
    """The server was reached but is too old, or may evict keys."""


class CommandRefused(ServerError):
    """The server permanently rejected a command because of a permission, a limit or a key's type.

    Args:
        message: The command and the remedy.
        code: The first word of the server's reply, such as `NOPERM`. Also available as an attribute.
    """

    def __init__(self, message: str, code: str = "ERR") -> None:
        super().__init__(message)
        self.code = code


class WrongCertificate(ServerError):
    """The server's certificate does not match the run URL. No password was sent."""


class InvitationOver(ServerError):
    """The invitation in the run URL was revoked or has expired."""


class ReplyTooLong(ServerError):
    """A reply exceeded the connection's size limit. The connection was closed without reading the rest."""


class ServerUnreachable(ServerError):
    """The server did not answer."""


class MessageError(AnabranchError):
    """A message from another member cannot be used."""


class MalformedMessage(MessageError):
    """A message cannot be decoded or does not match the schema."""


class OversizedMessage(MessageError):
    """A message exceeds the size limit. This is detected before decoding."""


class SchemaMismatch(MessageError):
    """A message or record uses a schema version that this release does not support."""


class PayloadError(AnabranchError):
    """The tensor data that a message refers to cannot be used."""


class BlobMissing(PayloadError):
    """A chunk of a payload expired or was deleted."""


class BlobCorrupt(PayloadError):
    """A payload's size or BLAKE3 digest does not match its blob reference."""


class UnusablePayload(PayloadError):
    """A payload has the wrong size, non-finite values, or a norm above the limit."""


class StateUnusable(PayloadError):
    """Optimizer state cannot be copied, or does not match this optimizer and model."""


class MemberRefused(AnabranchError):
    """A worker or evaluator was rejected, was removed from the run, or has not joined it."""


class LayoutMismatch(MemberRefused):
    """The model's tensors differ from the run's; the message names the first one."""


class MachineFailed(AnabranchError):
    """A machine of `launch --on` cannot be used.

    Args:
        message: The problem and its remedy.
        details: All errors of the command that has failed there.
        is_disk_full: Whether that is the problem.
    """

    def __init__(self, message: str, details: str = "", *, is_disk_full: bool = False) -> None:
        super().__init__(message)
        self.details = details
        self.is_disk_full = is_disk_full


class ConnectionLost(MachineFailed):
    """The SSH connection to a machine has failed, so another attempt may succeed."""


class IslandBroken(AnabranchError):
    """Another rank of a multi-process worker failed or has a different model."""


class LeadershipLost(AnabranchError):
    """This synchronizer must reload the run before it can lead again."""


class Fenced(LeadershipLost):
    """A newer leader holds the run; this process must stop writing."""


class ServerChanged(LeadershipLost):
    """The server restarted, was replaced, or lost acknowledged writes."""


class ServerUnfit(LeadershipLost):
    """The server was reconfigured to evict keys. Writes are suspended until eviction is disabled."""


class CheckpointError(AnabranchError):
    """A checkpoint is missing, incomplete or damaged."""
