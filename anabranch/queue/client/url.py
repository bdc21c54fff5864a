"""The run URL: where the server is and which run on it."""

from __future__ import annotations

import re
import shlex
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from urllib.parse import parse_qsl, quote, unquote, urlencode, urlsplit, urlunsplit

from anabranch._util import values
from anabranch.errors import UrlError
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.spec import ID_ALLOWED, ID_PATTERN

_FORM = "redis[s]://[user:password@]host[:port]/DB?run=NAME or unix:///path/to.sock?db=0&run=NAME"
_PORT = 6379
#: A script of `launch --on` finds its relay at this loopback address, although the host is on another machine.
RELAY_ADDRESS = "127.0.0.77"
URL_VARIABLE = "ANABRANCH_URL"  # the default run URL
_LIMITS = ("max_upload", "max_download")
_OWN_CERTIFICATE = ("ssl_certfile", "ssl_keyfile")  # the client certificate, for mutual TLS
_OPTIONS = frozenset({"run", "db", "cert", "ssl_ca_certs", "ssl_cert_reqs", *_OWN_CERTIFICATE, *_LIMITS})
_PASSWORD = re.compile(r"(\w://[^\s:/@'\"]*:)[^\s]*@")
_OPTION = re.compile(r"(?<=[?&])([^=&]*)=[^&]*")
_START = re.compile(r"[a-z]+:/*|", re.IGNORECASE)  # a scheme, also one that is misspelt or missing
_SEVERAL = re.compile(r"(rediss?://(?:[^/?#]*@)?[^/?#,@]+),([^/?#@]*)(?=[/?#]|$)")  # a password may have a comma, too

_WEB_PORTS = {"ws": 80, "wss": 443}
SCHEMES = frozenset({"redis", "rediss", "unix", *_WEB_PORTS})
TUNNEL_PATHS = ("/tunnel/queue", "/tunnel/payloads")  # the gateway's routes to the main and the payload server

Address = tuple[str, int]


@dataclass(frozen=True)
class RunUrl:
    """A parsed run URL: the Redis server, the run's name on it, and the options for connecting."""

    server: str  # in redis-py's format
    run: str
    max_upload: str = ""  # payload rate limit, such as `20Mbit`; empty: unlimited
    max_download: str = ""
    cert: str = ""  # pinned SHA-256 of the server's certificate; empty: use the `ssl_…` options
    others: str = ""  # fallback cluster nodes, as `host:port,…`
    gateway: str = ""  # `ws[s]://host[:port][/path]` if connections are tunneled
    route: str = TUNNEL_PATHS[0]  # selects a server behind the gateway

    @classmethod
    def parse(cls, text: str) -> RunUrl:
        """Parse `text`. Raises `UrlError`, which never contains the password."""
        text = values.unquoted(text)
        if not text:
            raise UrlError(f"no run URL: give {_FORM}, or set {URL_VARIABLE}")
        several = _SEVERAL.match(text)
        if several is not None:
            for other in several[2].split(","):
                _check_other(other, text)
            first = cls.parse(several[1] + text[several.end() :])
            return replace(first, others=several[2])
        try:
            parts = urlsplit(text)
        except ValueError as error:  # an unclosed [ of an IPv6 address
            raise UrlError(f"{_redact(text)!r}: {error}; expected {_FORM}") from None
        if parts.scheme not in SCHEMES:
            raise UrlError(
                f"{_redact(text)!r}: scheme {parts.scheme!r} is not redis, rediss, ws, wss or unix; expected {_FORM}"
            )
        if "@" in parts.query + parts.fragment or ("@" in parts.path and parts.scheme != "unix"):
            raise UrlError(f"{_redact(text)!r}: write / as %2F, ? as %3F and # as %23 in a password")
        if parts.fragment:
            raise UrlError(f"{_redact(text)!r}: nothing may follow a #; a run's name is {ID_ALLOWED}")
        pairs = parse_qsl(parts.query, keep_blank_values=True)
        options = dict(pairs)
        twice = next((name for name, _ in pairs if sum(name == other for other, _ in pairs) > 1), None)
        if twice:
            raise UrlError(f"{_redact(text)!r}: {twice} appears twice")
        unknown = sorted(set(options) - _OPTIONS)
        if unknown:
            if "pass" in unknown[0]:
                place = "; a password goes before the host, as in redis://:PASSWORD@host"
            else:
                place = ""
            raise UrlError(
                f"{_redact(text)!r}: unknown option {unknown[0]!r}; allowed: {', '.join(sorted(_OPTIONS))}{place}"
            )
        limits = [options.pop(name, "") for name in _LIMITS]
        for name, limit in zip(_LIMITS, limits, strict=True):
            _check_rate(name, limit)
        options |= {name: str(values.folder(path)) for name, path in options.items() if path.startswith("~")}
        run = options.pop("run", "run")
        if not re.fullmatch(ID_PATTERN, run):
            raise UrlError(f"run={run!r}: a run's name is {ID_ALLOWED}")
        cert = options.pop("cert", "").lower()
        limits.append(cert)
        _check_cert(cert, parts.scheme)
        if parts.scheme in _WEB_PORTS:
            if options:
                raise UrlError(f"{_redact(text)!r}: {min(options)} does not apply to {parts.scheme}://; remove it")
            _check_network(parts.hostname, "", text)
            gateway = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path.rstrip('/')}"
            direct = cls(f"rediss://{parts.netloc}/0", run, *limits)
            return replace(direct.at((parts.hostname or "", parts.port or _WEB_PORTS[parts.scheme])), gateway=gateway)
        if parts.scheme == "unix":
            if not parts.path:
                raise UrlError(f"{_redact(text)!r}: no socket path; expected {_FORM}")
            options.setdefault("db", "0")
            # urlunsplit would drop the empty authority
            return cls(f"unix://{parts.netloc}{parts.path}?{urlencode(options)}", run, *limits)
        _check_network(parts.hostname, parts.path, text)
        path = parts.path if parts.path not in {"", "/"} else "/0"
        return cls(urlunsplit((parts.scheme, parts.netloc, path, urlencode(options), "")), run, *limits)

    def __str__(self) -> str:
        """The URL a person can paste on another machine (with its password)."""
        limits = "".join(f"&{name}={quote(value)}" for name in _LIMITS if (value := getattr(self, name)))
        cert = f"&cert={self.cert}" if self.cert else ""
        server = self.server
        if self.gateway:
            user, at, _ = urlsplit(server).netloc.rpartition("@")
            server = self.gateway.replace("://", f"://{user}{at}", 1) + "/"
        elif self.others:
            parts = urlsplit(server)
            server = urlunsplit(parts._replace(netloc=f"{parts.netloc},{self.others}"))
        return f"{server}{'&' if '?' in server else '?'}run={quote(self.run)}{limits}{cert}"

    @property
    def hosts(self) -> tuple[Address, ...]:
        """The listed server or cluster addresses. Empty for a Unix socket."""
        if self.server.startswith("unix:"):
            return ()
        places = [urlsplit(place) for place in (self.server, *(f"//{other}" for other in self.others.split(",")))]
        return tuple((place.hostname, place.port or _PORT) for place in places if place.hostname)

    def at(self, node: Address) -> RunUrl:
        """Return the URL of one cluster node."""
        parts = urlsplit(self.server)
        host = f"[{node[0]}]" if ":" in node[0] else node[0]
        user, at, _ = parts.netloc.rpartition("@")
        return replace(self, server=urlunsplit(parts._replace(netloc=f"{user}{at}{host}:{node[1]}")), others="")

    def published(self, public_url: str, cert: str) -> RunUrl:
        """Return the URL that reaches this run through a gateway at an HTTP or HTTPS address."""
        return RunUrl.parse(str(replace(self, gateway=public_url.replace("http", "ws", 1), cert=cert)))

    @property
    def invitation(self) -> Invitation | None:
        """The invitation encoded in the user name, if any."""
        found = Invitation.of_user(unquote(urlsplit(self.server).username or ""))
        if found is not None and found.run == self.run:
            return found
        return None

    def with_user(self, user: str, password: str) -> RunUrl:
        parts = urlsplit(self.server)
        place = f"{quote(user)}:{quote(password, safe='')}@{parts.netloc.rpartition('@')[2]}"
        if parts.scheme == "unix":  # urlunsplit would drop an empty authority
            return replace(self, server=f"unix://{place}{parts.path}?{parts.query}")
        return replace(self, server=urlunsplit(parts._replace(netloc=place)))

    def without_certificate(self) -> RunUrl:
        """Return the URL without the client certificate, for sharing."""
        parts = urlsplit(self.server)
        kept = urlencode([item for item in parse_qsl(parts.query) if item[0] not in _OWN_CERTIFICATE])
        if kept == parts.query:
            return self
        return replace(self, server=urlunsplit(parts._replace(query=kept)))

    def limited(self, max_upload: str | None, max_download: str | None) -> RunUrl:
        """Override the given rate limits. Raises `UrlError` for an invalid rate."""
        overrides = {name: value for name, value in zip(_LIMITS, (max_upload, max_download), strict=True) if value}
        for name, value in overrides.items():
            _check_rate(name, value)
        return replace(self, **overrides)

    def beside(self, address: str) -> RunUrl:
        """Return the run's URL on a second server, given as a URL or a port on this host. Invitations carry over."""
        parts = urlsplit(self.server)
        if not address.isdecimal():
            other = RunUrl.parse(address)
            other = replace(self, server=other.server, cert=other.cert, others=other.others, gateway=other.gateway)
            if self.invitation is None or "@" in urlsplit(other.server).netloc:
                return other
            return other.with_user(unquote(parts.username or ""), unquote(parts.password or ""))
        if self.gateway:
            return replace(self, route=TUNNEL_PATHS[1])
        if not parts.hostname:
            raise UrlError(f"{address}: a port needs a host, and {self.redacted} has none; give a whole URL")
        place = re.sub(r"(:\d+)?$", f":{address}", parts.netloc, count=1)
        return replace(self, server=urlunsplit(parts._replace(netloc=place)), others="")

    @property
    def redacted(self) -> str:
        """The URL without its password, for logs and pages."""
        return _redact(str(self))

    @property
    def pasteable(self) -> str:
        """The URL as an argument in advice; `URL` for one with a password."""
        if str(self) != self.redacted:
            return "URL"
        return shlex.quote(str(self))


@dataclass(frozen=True)
class Invitation:
    """A member's right to join a run. It is encoded in the ACL user name, so the expiry lasts as long as the user."""

    run: str
    name: str
    until: int | None = None  # seconds since 1970; None: until it is revoked

    @property
    def user(self) -> str:
        """The ACL user name. `~` cannot occur in names and needs no URL quoting."""
        return "~".join([self.run, self.name, *([str(self.until)] if self.until is not None else [])])

    @classmethod
    def of_user(cls, user: str) -> Invitation | None:
        """Parse a user name, or return None if it is not an invitation."""
        run, *rest = user.split("~")
        if len(rest) not in (1, 2) or not all(re.fullmatch(ID_PATTERN, name) for name in (run, rest[0])):
            return None
        if rest[0].startswith(SYNCHRONIZER):  # a role user
            return None
        if not all(end.isdecimal() and end.isascii() for end in rest[1:]):
            return None
        return cls(run, rest[0], int(rest[1]) if rest[1:] else None)

    @property
    def ends(self) -> str:
        """The expiry as text, in local time."""
        if self.until is None:
            return "until it is revoked"
        return f"until {time.strftime('%Y-%m-%d %H:%M', time.localtime(self.until))}"


def without_secret(address: str) -> str:
    """A server's URL without user and password; a port as it is."""
    parts = urlsplit(address)
    if "@" not in parts.netloc:
        return address
    bare = parts.netloc.rpartition("@")[2]
    if parts.scheme == "unix":
        return f"unix://{bare}{parts.path}?{parts.query}"
    return urlunsplit(parts._replace(netloc=bare))


def without_passwords(text: str) -> str:
    """Redact the passwords of all URLs in a message."""
    return _PASSWORD.sub(r"\1***@", text)


def bytes_per_s(rate: str) -> float | None:
    """Parse a rate like `20Mbit`. Returns None if it is empty or invalid."""
    with suppress(ValueError):
        return values.bytes_per_s(rate)
    return None


def _check_rate(name: str, rate: str) -> None:
    try:
        _ = values.bytes_per_s(rate) if rate else None
    except ValueError as error:
        raise UrlError(f"{name}={rate!r}: {error}") from None


def _check_cert(cert: str, scheme: str) -> None:
    """Validate the pinned digest. A tunnel requires one, because the proxy could otherwise read everything."""
    if scheme in _WEB_PORTS or cert:
        encrypted = scheme if scheme in _WEB_PORTS else "rediss"
        if scheme != encrypted or not re.fullmatch("[0-9a-f]{64}", cert):
            raise UrlError(f"cert={cert!r}: 64 hexadecimal digits, in a URL with {encrypted}://; copy the whole line")


def _check_network(host: str | None, path: str, text: str) -> None:
    if not host:
        raise UrlError(f"{_redact(text)!r}: no host; expected {_FORM}")
    if path not in {"", "/"} and not path[1:].isdecimal():
        raise UrlError(f"{_redact(text)!r}: database {path[1:]!r} is not a number; expected {_FORM}")
    try:
        _ = urlsplit(text).port
    except ValueError:
        raise UrlError(f"{_redact(text)!r}: the port is not a number up to 65535; expected {_FORM}") from None


def _check_other(place: str, text: str) -> None:
    """Validate an additional cluster host."""
    try:
        host = urlsplit(f"//{place}").hostname
    except ValueError:  # an unclosed [ of an IPv6 address
        host = None
    if not host:
        raise UrlError(
            f"{_redact(text)!r}: {place!r} is not a host; expected {_FORM}, with cluster nodes as host:port,…"
        )
    _check_network(host, "", f"//{place}")


def _redact(text: str) -> str:
    """Hide everything between a user's name and the last `@`, since a password may hold an unquoted `/` or `#`, and
    the values of options that we do not know: one may be a password."""
    found = _START.match(text)
    start = found[0] if found else ""
    user, at, host = text[len(start) :].rpartition("@")
    name, colon, _ = user.partition(":")
    secret = f"{unquote(name)}:***" if colon else "***"
    return start + (secret + at if at else "") + _OPTION.sub(_shown_option, host)


def _shown_option(option: re.Match[str]) -> str:
    if option[1] in _OPTIONS:
        return option[0]
    return f"{option[1]}=***"
