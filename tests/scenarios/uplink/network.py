"""The network: n1, n2 and this process on a switch, a router with NAT, a mobile link, and w1 in a data center."""

import asyncio
import contextlib
import fcntl
import os
import random
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass

from tests.harness.hosts import Host
from tests.harness.namespaces import ip

REPLICAS = ("n1", "n2")
ADDRESSES = {"n1": "192.168.10.1", "n2": "192.168.10.2", "router": "192.168.10.254", "w1": "203.0.113.10"}
VIRTUAL_IP = "192.168.10.100"
NAT_TIMEOUT_SECONDS = 60
# Another address in the data center, from which the site downloads.
REGISTRY = ("203.0.113.20", 8080)
REGISTRY_SERVER = f"""
import contextlib, socket
server = socket.create_server({REGISTRY})
print("listening", flush=True)
connection, _ = server.accept()
# Unlike BBR, it fills any queue.
connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"cubic")
with contextlib.suppress(OSError):
    while True:
        connection.sendall(bytes(65536))
"""

TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000

# Packets without a mapping vanish. Neither side gets a reset.
NAT_RULES = """
table ip nat {
    chain postrouting { type nat hook postrouting priority srcnat; oifname "mobile" masquerade random; }
    chain input { type filter hook input priority filter; iifname "mobile" drop; }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state established accept
        ct state new oifname "mobile" accept
    }
}
"""


@dataclass(frozen=True)
class Quality:
    round_trip_seconds: float = 0.08
    bits_per_second: int = 128_000
    loss: float = 0.0
    # Larger packets are dropped without an ICMP error.
    mtu: int = 1500
    # A packet that would wait longer is dropped.
    queue_seconds: float = 1.0


OUTAGE = Quality(loss=1.0)


class MobileLink:
    """Connects the TUN devices `mobile` and `internet`. It runs in user space, because not all kernels have netem."""

    def __init__(self) -> None:
        self.quality = Quality()
        # IP bytes in both directions, including those of dropped packets.
        self.billed_bytes = 0
        self.random = random.Random(0)
        self.loop = asyncio.new_event_loop()

        mobile = self.open_device("mobile")
        internet = self.open_device("internet")
        self.busy_until = {mobile: 0.0, internet: 0.0}
        self.loop.add_reader(mobile, self.forward, mobile, internet)
        self.loop.add_reader(internet, self.forward, internet, mobile)
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    @staticmethod
    def open_device(name: str) -> int:
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
        return device

    def forward(self, source: int, target: int) -> None:
        packet = os.read(source, 65536)
        self.billed_bytes += len(packet)

        quality = self.quality
        start = max(self.loop.time(), self.busy_until[source])
        is_queue_full = start - self.loop.time() > quality.queue_seconds
        if is_queue_full or len(packet) > quality.mtu or self.random.random() < quality.loss:
            return
        self.busy_until[source] = start + 8 * len(packet) / quality.bits_per_second
        self.loop.call_at(self.busy_until[source] + quality.round_trip_seconds / 2, os.write, target, packet)


class Network:
    """Needs namespaces of its own."""

    def __init__(self, has_nat: bool) -> None:
        ip("link add switch address 02:00:00:00:00:01 up type bridge", "address add 192.168.10.50/24 dev switch")
        self.hosts = {name: Host() for name in ADDRESSES}
        self.router = self.hosts["router"]
        witness = self.hosts["w1"]
        for name in (*REPLICAS, "router"):
            self.hosts[name].connect("eth0", "switch", port=name)
            self.hosts[name].ip(f"address add {ADDRESSES[name]}/24 dev eth0")
        for name in REPLICAS:
            self.hosts[name].ip(f"route add default via {ADDRESSES['router']}")

        self.link = MobileLink()
        for device, host in (("mobile", self.router), ("internet", witness)):
            host.take(device)
            host.ip(f"link set {device} addrgenmode none", f"link set {device} up")
        witness.ip(f"address add {ADDRESSES['w1']}/24 dev internet")
        witness.ip(f"address add {REGISTRY[0]}/24 dev internet")
        ip(f"route add {REGISTRY[0]} via {ADDRESSES['router']}")
        self.reconnect("203.0.113.101")
        self.configure_router("ipv4/ip_forward", 1)

        if has_nat:
            self.router.sh("nft -f -", stdin=NAT_RULES)
            self.configure_router("netfilter/nf_conntrack_tcp_loose", 0)
            self.configure_router("netfilter/nf_conntrack_tcp_timeout_established", NAT_TIMEOUT_SECONDS)
            witness.ip("route add blackhole default")
        else:
            witness.ip("route add default dev internet")

    def configure_router(self, setting: str, value: int) -> None:
        self.router.sh(f"echo {value} >/proc/sys/net/{setting}")

    def reconnect(self, public_address: str) -> None:
        """Replaces the router's public address, which makes the kernel forget all mappings."""
        self.router.ip("address flush dev mobile")
        self.router.ip(f"address add {public_address}/24 dev mobile")

    @contextlib.contextmanager
    def download(self) -> Iterator[None]:
        """Runs one endless download to the site, like an image pull."""
        command = [*self.hosts["w1"].prefix, sys.executable, "-c", REGISTRY_SERVER]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
            assert server.stdout and server.stdout.readline(), "the registry doesn't listen"
            connection = socket.create_connection(REGISTRY)

            def discard() -> None:
                with contextlib.suppress(OSError):
                    while connection.recv(65536):
                        pass

            reader = threading.Thread(target=discard, daemon=True)
            reader.start()
            try:
                yield
                assert reader.is_alive(), "the download has ended early"
            finally:
                server.kill()
                connection.shutdown(socket.SHUT_RDWR)
                connection.close()

    def set_plugged(self, machine: str, is_plugged: bool) -> None:
        ip(f"link set dev {machine} {'master switch' if is_plugged else 'nomaster'}")

    def set_split(self, is_split: bool) -> None:
        """Separates the replicas from each other, but not from the router or the clients."""
        ip(*(f"link set dev {name} type bridge_slave isolated {'on' if is_split else 'off'}" for name in REPLICAS))

    def set_routed(self, machine: str, is_routed: bool) -> None:
        """Lets the router forward or drop one replica's packets."""
        self.router.ip(f"rule {'delete' if is_routed else 'add'} from {ADDRESSES[machine]} blackhole")

    def virtual_ip_owners(self) -> list[str]:
        return [name for name in REPLICAS if f" {VIRTUAL_IP}/" in self.hosts[name].ip("address show")]
