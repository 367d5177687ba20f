#!/usr/bin/env bash
# Linux 7.3, nftables 1.0.6: a new connection goes to a backend that the DNAT rule no longer names.
#
# One would guess that a reset ends a connection at least as thoroughly as an orderly close. But after a reset by the
# server, conntrack keeps the translation for 10 seconds, and applies it to a new connection from the same source port.
# After an orderly close, it evaluates the rules again.
#
# A proxy behind a Kubernetes Service meets this when it resets its last sessions and exits.
# Seen: after close: new backend, after reset: old backend
# Fails when this output changes. Needs root on Debian 12, and runs in its own network namespace.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
cd "$work"
apt-get download -qq 'nftables=1.0.6-*' 'libnftables1=1.0.6-*' libnftnl11 libjansson4 libedit2 2>/dev/null
for package in *.deb; do dpkg-deb --extract "$package" .; done
cat >probe.py <<'PYTHON'
import select, socket, struct, subprocess, time

subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
old, new = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))

def route_to(backend):
    rules = f"""add table nat; add chain nat out {{ type nat hook output priority -100; }}; flush chain nat out
        add rule nat out tcp dport 5432 dnat to 127.0.0.1:{backend.getsockname()[1]}"""
    subprocess.run(["usr/sbin/nft", "-f", "-"], input=rules, text=True, check=True)

def connect(port):
    return socket.create_connection(("127.0.0.1", 5432), 5, ("127.0.0.1", port))

def next_backend(port, reset):
    route_to(old)
    with connect(port):
        server, _ = old.accept()
        route_to(new)
        server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", reset, 0))
        server.close()
        time.sleep(0.5)
    time.sleep(0.5)
    with connect(port):
        [backend], _, _ = select.select([old, new], [], [], 5)
        backend.accept()
    return "old" if backend is old else "new"

print(f"after close: {next_backend(20000, False)} backend, after reset: {next_backend(20001, True)} backend")
PYTHON
seen=$(LD_LIBRARY_PATH=$work/usr/lib/$(uname -m)-linux-gnu unshare --net python3 probe.py)
echo "$seen"
[ "$seen" = 'after close: new backend, after reset: old backend' ] || { echo 'CHANGED' >&2; exit 1; }
