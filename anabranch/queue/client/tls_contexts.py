"""Shares the TLS contexts of a process's connections.

redis-py would create one for each connection. That loads the system's authorities, which blocks the event loop for
tens of milliseconds. On a busy machine, the many connections after a failover would make each other time out.
"""

from __future__ import annotations

import ssl
import time
from dataclasses import dataclass
from functools import lru_cache

RELOAD_S = 60.0  # New connections use a renewed certificate or authority after at most this time.


@dataclass(frozen=True)
class TlsOptions:
    verify_mode: ssl.VerifyMode
    check_hostname: bool
    ca_certs: str | None
    certfile: str | None
    keyfile: str | None


def shared_context(options: TlsOptions) -> ssl.SSLContext:
    """Return a context that the caller must not change."""
    return _context(options, int(time.monotonic() / RELOAD_S))


@lru_cache(maxsize=16)
def _context(options: TlsOptions, _period: int) -> ssl.SSLContext:
    if options.verify_mode == ssl.CERT_NONE:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
    else:
        context = ssl.create_default_context()
        context.check_hostname = options.check_hostname
        if options.ca_certs:
            context.load_verify_locations(options.ca_certs)
    context.verify_mode = options.verify_mode
    if options.certfile:
        context.load_cert_chain(options.certfile, options.keyfile)
    return context
