"""The run URL: what is taken, what is refused, and that no password is ever repeated."""

from __future__ import annotations

import pytest
import redis

from anabranch.errors import UrlError
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl, bytes_per_s, without_secret
from tests.conftest import ServerFactory


@pytest.mark.parametrize(
    ("text", "server", "run"),
    [
        ("redis://host", "redis://host/0", "run"),
        ("redis://host/", "redis://host/0", "run"),
        ("redis://host:7000/3?run=mine", "redis://host:7000/3", "mine"),
        ("rediss://u:p@host/0?run=a.b-c_1", "rediss://u:p@host/0", "a.b-c_1"),
        ("redis://[::1]:7000/0", "redis://[::1]:7000/0", "run"),
        ("rediss://h/0?ssl_ca_certs=%2Fca.pem&run=x", "rediss://h/0?ssl_ca_certs=%2Fca.pem", "x"),
        ("unix:///tmp/a.sock", "unix:///tmp/a.sock?db=0", "run"),
        ("unix:///tmp/a.sock?db=2&run=x", "unix:///tmp/a.sock?db=2", "x"),
        ("unix://:p%20w@/tmp/a.sock?run=x", "unix://:p%20w@/tmp/a.sock?db=0", "x"),
        ("'redis://:pw@host/0?run=x'", "redis://:pw@host/0", "x"),  # docker --env-file keeps quotes
        ("redis://host/0?run=x \n", "redis://host/0", "x"),
    ],
)
def test_what_is_taken(text: str, server: str, run: str) -> None:
    url = RunUrl.parse(text)
    assert (url.server, url.run) == (server, run)
    assert RunUrl.parse(str(url)) == url, "what is shown can be pasted"


@pytest.mark.parametrize(
    ("url", "address", "server"),
    [
        ("redis://:pw@box:6379/2?run=a", "7001", "redis://:pw@box:7001/2"),
        ("rediss://box?run=a&ssl_ca_certs=ca", "7001", "rediss://box:7001/0?ssl_ca_certs=ca"),
        ("redis://:pw@[::1]:6379/0?run=a", "7001", "redis://:pw@[::1]:7001/0"),
        ("redis://:pw@box:6379/0?run=a", "redis://:other@far:1/3", "redis://:other@far:1/3"),
        ("unix:///x.sock?run=a", "redis://far", "redis://far/0"),
    ],
)
def test_a_second_server_of_the_same_run(url: str, address: str, server: str) -> None:
    second = RunUrl.parse(f"{url}&max_upload=2Mbit").beside(address)
    assert (second.server, second.run, second.max_upload) == (server, "a", "2Mbit")


@pytest.mark.parametrize(
    ("text", "server", "hosts"),
    [
        ("redis://a:7001,b:7002,c/0?run=x", "redis://a:7001/0", (("a", 7001), ("b", 7002), ("c", 6379))),
        ("rediss://u:p,w@a,b:1/?run=x", "rediss://u:p,w@a/0", (("a", 6379), ("b", 1))),
        ("redis://[::1]:7001,[::2]:7002?run=x", "redis://[::1]:7001/0", (("::1", 7001), ("::2", 7002))),
        ("redis://u:p,w@a/0?run=x", "redis://u:p,w@a/0", (("a", 6379),)),
        ("unix:///a,b.sock?run=x", "unix:///a,b.sock?db=0", ()),
    ],
)
def test_a_clusters_url_may_name_several_nodes(text: str, server: str, hosts: tuple[tuple[str, int], ...]) -> None:
    url = RunUrl.parse(text)
    assert (url.server, url.run, url.hosts) == (server, "x", hosts)
    assert RunUrl.parse(str(url)) == url
    assert "p,w" not in url.redacted
    assert url.with_user("other", "secret").hosts == hosts


def test_somebody_else_has_a_certificate_of_his_own() -> None:
    """The files of one machine are of no use on another, and nobody else's business."""
    url = RunUrl.parse("rediss://:pw@a/0?run=x&ssl_ca_certs=%2Fca.pem&ssl_certfile=%2Fme.pem&ssl_keyfile=%2Fkey.pem")
    assert str(url.without_certificate()) == "rediss://:pw@a/0?ssl_ca_certs=%2Fca.pem&run=x"
    plain = RunUrl.parse("unix:///a.sock?run=x")
    assert plain.without_certificate() == plain


def test_one_node_of_a_cluster_is_reached_as_all_are() -> None:
    url = RunUrl.parse("rediss://:pw@a:7001,b:7002/0?run=x&ssl_cert_reqs=none").at(("::1", 7003))
    assert str(url) == "rediss://:pw@[::1]:7003/0?ssl_cert_reqs=none&run=x"


@pytest.mark.parametrize("hosts", ["a,", "a,,b", "a,b:x", "a,[::1", "a,b:70000"])
def test_hosts_that_are_none_are_refused(hosts: str) -> None:
    with pytest.raises(UrlError, match="expected redis"):
        RunUrl.parse(f"redis://:pw@{hosts}/0?run=x")


def test_a_port_beside_a_socket_is_none() -> None:
    with pytest.raises(UrlError, match="give a whole URL"):
        RunUrl.parse("unix:///x.sock?run=a").beside("7001")


def test_limits_of_a_line_are_part_of_the_url() -> None:
    url = RunUrl.parse("redis://host/0?run=x&max_upload=20Mbit")
    assert (url.server, url.max_upload, url.max_download) == ("redis://host/0", "20Mbit", "")
    both = url.limited(None, "1.5 gbit/s")
    assert RunUrl.parse(str(both)) == both
    assert [bytes_per_s(rate) for rate in (both.max_upload, both.max_download)] == [2.5e6, 187.5e6]
    with pytest.raises(UrlError, match="max_upload='20 MB': a rate is a number above 0 and kbit"):
        url.limited("20 MB", None)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no run URL: give redis"),
        ("host:6379", "is not redis"),
        ("http://host/0", "scheme 'http' is not redis, rediss, ws, wss or unix"),
        ("redis:///0", "no host"),
        ("redis://host/zero", "database 'zero' is not a number"),
        ("redis://host/0/1", "database '0/1' is not a number"),
        ("redis://host:port/0", "the port is not a number"),
        ("redis://host:99999/0", "the port is not a number up to 65535"),
        ("redis://host/0?run=exp#2", "nothing may follow a #; a run's name is 1 to 64"),
        ("redis://host/0?run=a&run=b", "run appears twice"),
        ("redis://host/0?password=x", "a password goes before the host, as in redis://:PASSWORD@host"),
        ("redis://host/0?runs=x", "unknown option 'runs'; allowed: cert, db, max_download, max_upload, run"),
        ("redis://host/0?run=", "a run's name is 1 to 64"),
        ("redis://host/0?run=a%2Fb", "a run's name is 1 to 64"),
        ("redis://host/0?run=a%0A", "a run's name is 1 to 64"),
        ("redis://host/0?run=" + "x" * 65, "a run's name is 1 to 64"),
        ("redis://[::1/0", "Invalid IPv6 URL"),
        ("unix://?run=x", "no socket path"),
        ("redis://host/0?max_download=fast", "max_download='fast': a rate is"),
        ("redis://host/0?max_upload=0Mbit", "max_upload='0Mbit': a rate is a number above 0"),
    ],
)
def test_what_is_refused_says_why(text: str, words: str) -> None:
    with pytest.raises(UrlError, match=words.replace("(", r"\(")):
        RunUrl.parse(text)


@pytest.mark.parametrize(
    "text",
    [
        "http://:hunter2@host/0",
        "redis://:hunter2@/0",
        "redis://user:hunter2@host/zero",
        "redis://:hunter2@host:99999/0",
        "redis://:hunter2@host/0?nonsense=1",
        "redis://:hun#ter2@host/0",  # not quoted, as people paste them
        "redis://:hun/ter2@host/0",
        "redis://:hun?ter2@host/0",
        "redis://hun:1/ter2@host/0",
        "redis://hun:1?ter2@host/0",
        "redis://hun:1#ter2@host/0",
        "redis://:hunter2@[::1/0",
        "unix://:hunter2@?run=x",
        ":hunter2@host:6379/0?run=x",
        "user:hunter2@host",
        "redis:/:hunter2@host/0",
        "redis://hunter2@host/zero",  # the place of a user's name, but nobody is called so
        "redis://host/0?password=hunter2",
        "redis://host/zero?pass=hunter2",
    ],
)
def test_no_error_repeats_a_password(text: str) -> None:
    with pytest.raises(UrlError) as raised:
        RunUrl.parse(text)
    assert "ter2" not in str(raised.value)


def test_an_unquoted_password_is_explained() -> None:
    with pytest.raises(UrlError, match=r"'redis://:\*\*\*@host/0': write / as %2F"):
        RunUrl.parse("redis://:a/b@host/0")


@pytest.mark.parametrize("text", ["redis://user:hunter2@host/0?run=x", "unix://:hunter2@/tmp/a.sock?run=x"])
def test_the_redacted_form_hides_the_password_only(text: str) -> None:
    shown = RunUrl.parse(text).redacted
    assert "hunter2" not in shown
    assert ":***@" in shown
    assert "run=x" in shown


@pytest.mark.parametrize(
    ("address", "told"),
    [
        ("redis://user:hunter2@far:7000/0", "redis://far:7000/0"),
        ("unix://:hunter2@/tmp/a.sock?db=0", "unix:///tmp/a.sock?db=0"),
        ("rediss://far/0", "rediss://far/0"),
        ("7001", "7001"),
    ],
)
def test_members_are_told_where_payloads_are_and_no_password(address: str, told: str) -> None:
    assert without_secret(address) == told


async def test_a_unix_socket_with_a_password_can_be_reached(server_factory: ServerFactory) -> None:
    server = server_factory(unix_socket=True, password="pä ss")
    url = RunUrl.parse(f"{server.url}&run=mine")
    client = connect(url, name="test")
    assert await client.ping()
    await client.aclose()
    with redis.Redis.from_url(url.server) as plain:
        assert plain.ping()


@pytest.mark.parametrize(
    ("typed", "advised"),
    [
        ("redis://host:6379/0?run=a", "'redis://host:6379/0?run=a'"),
        ("redis://:secret@host:6379/0?run=a", "URL"),
    ],
)
def test_advice_names_the_url_unless_it_holds_a_password(typed, advised) -> None:
    assert RunUrl.parse(typed).pasteable == advised
