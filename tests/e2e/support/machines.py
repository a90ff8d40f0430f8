"""Machines made of network, UTS and mount namespaces: each has its own name, address, `localhost` and disk.

    with running_site(tmp_path) as site:
        n0, n1, n2 = site.start(3)              # `hulse node` with its default ports, on the machines n0, n1 and n2
        n1.machine.power_off()
        n2.machine.move_to(n1.machine.address)  # The resolver keeps the old answers until `publish()`.

The calling thread moves into namespaces of its own, and so do the threads and processes that it starts. They hold the
switch, the resolver and the metadata store, and have no route to anything else. No namespace has a name, so the host's
network and files stay as they are, also if the test is killed.
"""

import contextlib
import ctypes
import ipaddress
import os
import pathlib
import shutil
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import cluster
import languages
import pytest
from hulse import BINARY, Host, until
from namespaces import run
from nodes import Node, Nodes

CLONE_FS, CLONE_NEWNS, CLONE_NEWNET = 0x200, 0x20000, 0x40000000
# Both ranges are set aside for tests of networks. The switch has the address that ends with 1.
IPV4, IPV6 = "198.18.0.", "2001:2::"
LOCALHOST = "127.0.0.1 localhost\n::1 localhost\n"


def before_port(address: str) -> str:
    return f"[{address}]" if ":" in address else address


def assignment(address: str, device: str) -> list[str]:
    """The command that gives an interface an address."""
    prefix, flags = (64, ["nodad"]) if ":" in address else (24, [])
    return ["ip", "address", "add", f"{address}/{prefix}", "dev", device, *flags]


def replace_files(folder: pathlib.Path, enter: Iterable[str], files: dict[str, str]) -> None:
    """Replaces files of `/etc` in one mount namespace."""
    for name, text in files.items():
        (folder / name).write_text(text)
        run(*enter, "mount", "--no-mtab", "--bind", str(folder / name), f"/etc/{name}")


class Resolver:
    """A DNS server. Tests change `names`, which maps a name to its address."""

    def __init__(self, address: str) -> None:
        self.names: dict[str, str] = {}
        # None, "error" (SERVFAIL) or "silence".
        self.outage: str | None = None
        self.queries = 0
        self.socket = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind((address, 53))
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self) -> None:
        while True:
            query, asker = self.socket.recvfrom(4096)
            if not query:
                return
            self.queries += 1
            if self.outage != "silence":
                with contextlib.suppress(OSError):
                    self.socket.sendto(self.answer(query), asker)

    def answer(self, query: bytes) -> bytes:
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode().lower())
            at += 1 + length
        (kind,), address = struct.unpack_from(">H", query, at + 1), self.names.get(".".join(labels))
        code, record = 2 if self.outage else 0 if address else 3, b""
        if address and code == 0 and kind == (28 if ":" in address else 1):
            packed = ipaddress.ip_address(address).packed
            record = struct.pack(">HHHIH", 0xC00C, kind, 1, 0, len(packed)) + packed
        return query[:2] + struct.pack(">5H", 0x8580 | code, 1, bool(record), 0, 0) + query[12 : at + 5] + record

    def stop(self) -> None:
        self.socket.sendto(b"", self.socket.getsockname())
        self.thread.join()
        self.socket.close()


class Machine:
    """`enter` goes before a command. `disk` is the directory that this machine sees at `site.mount_point`."""

    def __init__(self, site: Site, name: str) -> None:
        self.site, self.name, self.folder = site, name, site.folder / name
        self.disk = self.folder / "disk"
        self.disk.mkdir(parents=True)
        # This process keeps the namespaces alive, and ends with the test's.
        command = ["unshare", "--net", "--uts", "--mount", "sh", "-c", f"hostname {name} && echo && exec cat"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline()
        site.machines.append(self)
        self.enter = ("nsenter", f"--target={self.holder.pid}", "--net", "--uts", "--mount", "--wd")
        run("ip", "link", "add", "name", name, "type", "veth", "peer", "name", "eth0", "netns", str(self.holder.pid))
        run("ip", "link", "set", "dev", name, "master", "switch", "up")
        for device in ("lo", "eth0"):
            self.run("ip", "link", "set", "dev", device, "up")
        self.run("mount", "--no-mtab", "--bind", str(self.disk), str(site.mount_point))
        replace_files(self.folder, self.enter, {"hosts": LOCALHOST})
        self.move_to(site.new_address())
        self.publish()

    def run(self, *command: str) -> str:
        return run(*self.enter, *command)

    def move_to(self, address: str) -> None:
        """Changes the IP address. As in a pod, `/etc/hosts` always has the machine's own name."""
        self.address = address
        self.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
        self.run(*assignment(address, "eth0"))
        (self.folder / "hosts").write_text(f"{LOCALHOST}{address} {self.name}\n")
        self.site.forget_neighbours()

    def publish(self) -> None:
        """Makes the resolver answer with the present address."""
        self.site.resolver.names[self.name] = self.address

    def unpublish(self) -> None:
        del self.site.resolver.names[self.name]

    def unplug(self) -> None:
        run("ip", "link", "set", "dev", self.name, "nomaster")

    def plug_in(self) -> None:
        run("ip", "link", "set", "dev", self.name, "master", "switch")
        self.site.forget_neighbours()

    def power_off(self) -> None:
        """Kills the nodes, and no peer is told. `plug_in()` comes before the next start."""
        self.unplug()
        for node in self.site.all:
            if node.machine is self and node.process:
                node.kill9()

    def snapshot(self, name: str = "snapshot") -> pathlib.Path:
        """Copies the disk. The node must be stopped or frozen."""
        run("cp", "-a", "--sparse=always", str(self.disk), str(self.folder / name))
        return self.folder / name

    def replace_disk(self, snapshot: pathlib.Path | None = None) -> None:
        """Empties the disk, or gives it the contents of any machine's snapshot."""
        for child in self.disk.iterdir():
            shutil.rmtree(child)
        if snapshot:
            run("cp", "-a", "--sparse=always", f"{snapshot}/.", str(self.disk))


class MachineNode(Node):
    """A node with the default addresses and ports. Its machine sees the directory `folder` as `data_dir`."""

    def __init__(self, machine: Machine, *arguments: str, **settings: object) -> None:
        site = machine.site
        super().__init__(machine.disk / "node", site.server.store, 0, *arguments)
        self.machine, self.data_dir, self.log_path = machine, site.mount_point / "node", f"{machine.folder}.log"
        self.id, self.port, self.web_port = f"{machine.name}:3181", 6650, 8080
        for key in ("bindAddress", "bookiePort", "brokerServicePort", "webServicePort"):
            del self.settings[key]
        self.settings |= {"authenticationEnabled": "false"} | settings
        self.locate()

    def locate(self) -> None:
        """The test reaches a node by its IP address, whatever the resolver says."""
        self.host, host = Host(self.machine.address, self.machine.enter), before_port(self.machine.address)
        self.url, self.web = f"pulsar://{host}:{self.port}", f"http://{host}:{self.web_port}"

    def command(self, **changed: object) -> list[str]:
        self.locate()
        return self.command_line(["node", "--data-dir", str(self.data_dir)], self.settings | changed)


class Site(Nodes):
    """Machines at one switch. `add()` and `start()` give each node a new machine: n0, n1 and so on."""

    def __init__(self, folder: pathlib.Path, server: Any, resolver: Resolver, subnet: str) -> None:
        super().__init__(folder, server)
        self.resolver, self.subnet, self.last_address = resolver, subnet, 1
        self.machines: list[Machine] = []
        # Of the nodes that are added from now on.
        self.binary = BINARY
        self.mount_point = folder / "mnt"
        self.mount_point.mkdir()

    def new_address(self) -> str:
        self.last_address += 1
        return f"{self.subnet}{self.last_address}"

    def add(self, *arguments: str, **settings: object) -> MachineNode:
        node = MachineNode(Machine(self, f"n{len(self.machines)}"), *arguments, **settings)
        node.binary = self.binary
        self.all.append(node)
        return node

    def owner(self, asked: MachineNode, topic: str) -> MachineNode:
        url = asked.get(f"/lookup/v2/topic/persistent/public/default/{topic}")["brokerUrl"]
        return next(node for node in self.all if url in (node.url, f"pulsar://{node.machine.name}:{node.port}"))

    def part(self, some: Iterable[MachineNode], others: Iterable[MachineNode]) -> None:
        """Drops the packets between two groups. Both still reach the test, the resolver and the metadata store."""
        groups = ["{" + ",".join(f'"{node.machine.name}"' for node in group) + "}" for group in (some, others)]
        for senders, receivers in (groups, groups[::-1]):
            run("nft", f"add rule bridge faults forward iifname {senders} oifname {receivers} drop")

    def heal(self) -> None:
        """Ends all partitions."""
        run("nft", "flush chain bridge faults forward")
        self.forget_neighbours()

    def forget_neighbours(self) -> None:
        """Has the effect of the announcement with which a machine takes an address."""
        for enter in [(), *(machine.enter for machine in self.machines)]:
            run(*enter, "ip", "neighbour", "flush", "all")

    def close(self) -> None:
        for node in self.all:
            if node.process:
                node.kill9()
        for machine in self.machines:
            machine.holder.communicate()


class Etcd(cluster.Etcd):
    """Listens at the switch's address as well."""

    def __init__(self, folder: pathlib.Path, host: Host) -> None:
        super().__init__(folder)
        self.url = f"http://{before_port(host.address)}:{self.port}"
        self.store = f"etcd:{self.url}"

    def start(self) -> Etcd:
        urls = [f"--listen-client-urls={self.url},http://127.0.0.1:{self.port}", f"--advertise-client-urls={self.url}"]
        silent = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.process = subprocess.Popen(["etcd", f"--data-dir={self.folder}", *urls], **silent)
        until(self.answers, 120, "etcd")
        return self


def etcd(folder: pathlib.Path, host: Host) -> Etcd:
    if shutil.which("etcd") is None:
        languages.missing("etcd")
    return Etcd(folder, host).start()


def zookeeper(folder: pathlib.Path, host: Host) -> Any:
    server = cluster.zookeeper(folder, host)
    server.store = f"zk:{before_port(host.address)}:{server.port}"
    return server


STORES = {"etcd": etcd, "zookeeper": zookeeper}


@contextlib.contextmanager
def own_namespaces() -> Iterator[None]:
    """Moves the calling thread into a new network namespace and a new mount namespace, and back."""
    libc, directory = ctypes.CDLL(None, use_errno=True), os.getcwd()
    with open("/proc/thread-self/ns/net") as network, open("/proc/thread-self/ns/mnt") as mounts:
        if libc.unshare(CLONE_NEWNET | CLONE_NEWNS) != 0:
            raise OSError(f"unshare: {os.strerror(ctypes.get_errno())}")
        try:
            # Otherwise the mounts that follow could propagate to the host.
            run("mount", "--no-mtab", "--make-rprivate", "/")
            yield
        finally:
            # A thread cannot change its mount namespace while it shares its root with the threads that it has started.
            assert libc.unshare(CLONE_FS) == 0 and libc.setns(mounts.fileno(), CLONE_NEWNS) == 0
            assert libc.setns(network.fileno(), CLONE_NEWNET) == 0
            os.chdir(directory)


def set_up_switch(folder: pathlib.Path, address: str) -> None:
    # A bridge without a MAC address of its own changes it when a machine is unplugged.
    run("ip", "link", "add", "name", "switch", "address", "02:00:00:00:00:01", "type", "bridge", "mcast_snooping", "0")
    run(*assignment(address, "switch"))
    for device in ("lo", "switch"):
        run("ip", "link", "set", "dev", device, "up")
    run("nft", "add table bridge faults; add chain bridge faults forward { type filter hook forward priority 0; }")
    hosts, sources = f"{LOCALHOST}{address} {socket.gethostname()}\n", "passwd: files\ngroup: files\nhosts: files dns\n"
    replace_files(folder, (), {"hosts": hosts, "resolv.conf": f"nameserver {address}\n", "nsswitch.conf": sources})
    # The host's cache of names must not be asked.
    if os.path.isdir("/var/run/nscd"):
        run("mount", "--no-mtab", "-t", "tmpfs", "none", "/var/run/nscd")


@contextlib.contextmanager
def running_site(folder: pathlib.Path, store: Callable[..., Any] | None = None, subnet: str = IPV4) -> Iterator[Site]:
    """At the end every process is killed. A warning or error that the test has not announced fails it.

    The default of `store` is the one that `HULSE_E2E_STORE` names, or etcd.
    """
    if sys.platform != "linux" or not all(map(shutil.which, ("ip", "nft", "unshare", "nsenter", "hostname"))):
        pytest.skip("machines need Linux with ip, nft, unshare, nsenter and hostname")
    folder.mkdir(exist_ok=True)
    switch = Host(f"{subnet}1")
    with contextlib.ExitStack() as cleanup:
        try:
            cleanup.enter_context(own_namespaces())
            set_up_switch(folder, switch.address)
        except OSError as error:
            pytest.skip(f"machines need namespaces and a bridge: {error}")
        resolver = Resolver(switch.address)
        cleanup.callback(resolver.stop)
        server = (store or STORES[os.environ.get("HULSE_E2E_STORE", "etcd")])(folder / "store", switch)
        cleanup.callback(server.stop)
        site = Site(folder, server, resolver, subnet)
        cleanup.callback(site.close)
        yield site
        assert not (lines := [line for node in site.all if node.process for line in node.unannounced()]), lines
