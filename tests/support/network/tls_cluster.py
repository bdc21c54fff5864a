"""A loopback cluster that requires TLS and client certificates."""

from __future__ import annotations

from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from urllib.parse import urlencode

import redis
from cryptography.x509 import DNSName, IPAddress
from redis.backoff import NoBackoff
from redis.retry import Retry

from anabranch.queue.client.internals import with_shared_tls_blocking
from anabranch.queue.server.program import ServerProgram
from benchmarks.common.cluster import Cluster, Node
from tests.support.network.authority import Authority
from tests.support.tools import redis_server_path, require


class TlsNode(Node):
    """One that speaks nothing but TLS, and only with those who have a certificate: Redis' own server, since the
    embedded one speaks none."""

    def __init__(self, authority: Authority, directory: Path, port: int, bus: int, index: int) -> None:
        super().__init__(directory, port, bus, index)
        certificate, key = authority.certify(f"node-{index}", IPAddress(IPv4Address("127.0.0.1")))
        self._files = {"ca-cert": authority.file, "cert": certificate, "key": key}

    def start(self) -> None:
        program = require(redis_server_path(), "redis-server")
        self.options.directory.mkdir(exist_ok=True)
        self._start_on_a_port(ServerProgram(Path(program), ""))

    def _config(self, directory: Path) -> str:
        files = "".join(f"tls-{name}-file {file}\n" for name, file in self._files.items())
        return super()._config(directory) + (
            f"port 0\ntls-port {self.port}\ntls-cluster yes\ntls-replication yes\n{files}"
        )

    def _client(self) -> redis.Redis:
        client = redis.Redis(
            host="127.0.0.1",
            port=self.port,
            ssl=True,
            ssl_ca_certs=self._files["ca-cert"],
            ssl_certfile=self._files["cert"],
            ssl_keyfile=self._files["key"],
            socket_timeout=1.0,
            retry=Retry(NoBackoff(), 0),
        )
        # The tests poll each node through new connections.
        client.connection_pool.connection_class = with_shared_tls_blocking(redis.SSLConnection, is_pinned=False)
        return client


class TlsCluster(Cluster):
    def __init__(self, authority: Authority, directory: Path, primaries: int = 3, replicas: int = 1) -> None:
        super().__init__(directory, primaries, replicas, partial(TlsNode, authority))
        certificate, key = authority.certify("client", DNSName("client"))
        self._files = {"ssl_ca_certs": authority.file, "ssl_certfile": certificate, "ssl_keyfile": key}

    def url(self, run: str, *nodes: Node) -> str:
        return super().url(run, *nodes).replace("redis:", "rediss:").replace("?", f"?{urlencode(self._files)}&")
