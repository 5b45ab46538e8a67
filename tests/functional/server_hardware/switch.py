"""A switch with two trunk ports that carry only VLAN 7, and an NTP server on that VLAN.

The ports are QEMU's UDP sockets; the VLAN is the tap device `trunk`, untagged. It works without VLAN support in the kernel.
"""

import fcntl
import os
import select
import socket
import struct
import time

TAG = struct.pack("!HH", 0x8100, 7)
PORTS = [("127.0.0.1", 7001), ("127.0.0.1", 7002)]
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
NTP_EPOCH = 2208988800


def udp(address: str, port: int) -> socket.socket:
    bound = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    bound.bind((address, port))
    return bound


def ntp_reply(request: bytes) -> bytes:
    """RFC 4330, section 6: a server of stratum 1."""
    now = struct.pack("!Q", int((time.time() + NTP_EPOCH) * 2**32))
    head = struct.pack("!BBBbII4s", request[0] & 0x38 | 4, 1, request[2], -10, 0, 0, b"LOCL")
    return head + now + request[40:48] + now + now


def main() -> None:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", b"trunk", IFF_TAP | IFF_NO_PI))
    trunk, ntp = udp("127.0.0.1", 7000), udp("10.90.0.254", 123)
    while True:
        ready, _, _ = select.select([tap, trunk, ntp], [], [])
        if tap in ready:
            frame = os.read(tap, 65536)
            for port in PORTS:
                trunk.sendto(frame[:12] + TAG + frame[12:], port)
        if trunk in ready:
            frame = trunk.recv(65536)
            if frame[12:16] == TAG:
                os.write(tap, frame[:12] + frame[16:])
        if ntp in ready:
            request, client = ntp.recvfrom(512)
            ntp.sendto(ntp_reply(request), client)


if __name__ == "__main__":
    main()
