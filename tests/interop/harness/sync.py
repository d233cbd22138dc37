"""A hub, its sites, and an uplink between them that can be cut, slowed and delayed."""

import contextlib
import json
import socket
from pathlib import Path

from .links import NatsServer, Proxy
from .server import HOST, Server, reserve_port

# The settings of a site that belong to [leafnode].
LINK_KEYS = {"urls", "user", "password", "credentials_file", "ca_file", "cert_file", "key_file"}
LINK_KEYS |= {"compression", "ping_interval", "proxy", "proxy_credentials"}


class Uplink(Proxy):
    """A proxy that has outages."""

    def interrupt(self):
        """Ends all connections, and carries no new ones until `restore`."""
        self.is_open = False
        self.cut((0, 1))

    def restore(self):
        self.is_open = True
        for connection in self.abandoned:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class Network(contextlib.ExitStack):
    """The servers of one test. `port` is the hub's leaf node port, and `uplink` leads to it."""

    def __init__(self, directory, **uplink):
        super().__init__()
        self.directory, self.port, self.servers = Path(directory), reserve_port(), []
        self.uplink = self._own(Uplink(self.port, **uplink))
        self.url = f"nats-leaf://{HOST}:{self.uplink.port}"

    def _own(self, resource):
        self.callback(resource.close)
        return resource

    def _start(self, kind, name, *arguments, **options):
        self.servers.append(self._own(kind(self.home(name), *arguments, **options)))
        return self.servers[-1]

    def home(self, name):
        (self.directory / name).mkdir(exist_ok=True)
        return self.directory / name

    def hub(self, more=""):
        text = f'[leafnode]\nlisten = ["{HOST}:{self.port}"]\n[jetstream]\ndomain = "hub"\n'
        return self._start(Server, "hub", more=text + more)

    def site(self, site="s1", home=None, more="", **settings):
        settings = {"hub": self.url, "site": site, "up": ["store/#"]} | settings
        sections = {"leafnode": "", "sync": ""}
        for key, value in settings.items():
            sections["leafnode" if key in LINK_KEYS else "sync"] += f"{key} = {json.dumps(value)}\n"
        text = "".join(f"[{name}]\n{keys}" for name, keys in sections.items() if keys)
        return self._start(Server, home or site, more=text + more)

    def leaf(self):
        return self._start(Server, "leaf", more=f'[leafnode]\nurls = ["{self.url}"]\n[jetstream]\ndomain = "leaf"\n')

    def nats_hub(self):
        return self._start(NatsServer, "hub", "hub", f'listen: "{HOST}:{self.port}"')

    def nats_leaf(self):
        remote = f'remotes: [{{url: "{self.url}", ignore_discovered_servers: true}}]'
        return self._start(NatsServer, "leaf", "leaf", remote)

    def __exit__(self, kind, *details):
        if kind is not None:
            print(*(f"--- {server.log_path} ---\n{server.log()[-3000:]}" for server in self.servers), sep="\n")
        return super().__exit__(kind, *details)
