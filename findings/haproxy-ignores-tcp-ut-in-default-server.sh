#!/usr/bin/env bash
# HAProxy 2.6.12 accepts `tcp-ut` in `default-server`, and does not apply it.
#
# Expected: as with other settings of servers, both places mean the same: a connection ends when its server has not acknowledged
# data for that time. Seen: only with `tcp-ut` on the `server` line. With `default-server`, the connection stays open.
#
# Way out: repeat `tcp-ut` on each `server` line.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq haproxy=2.6.12-1+deb12u4 liblua5.3-0 libopentracing-c-wrapper0 libopentracing1 2>/dev/null # Debian 12
for package in *.deb; do dpkg-deb -x "$package" root; done
port=$((20000 + RANDOM % 10000))
cat >haproxy.cfg <<CONFIGURATION
defaults
  timeout connect 2s
  timeout client 1h
  timeout server 1h
listen on-server
  bind 127.0.0.1:$((port + 1))
  server a 127.0.0.1:$port tcp-ut 1s
listen on-default-server
  bind 127.0.0.1:$((port + 2))
  default-server tcp-ut 1s
  server a 127.0.0.1:$port
CONFIGURATION
LD_LIBRARY_PATH=$(echo "$work"/root/usr/lib/*-linux-gnu) root/usr/sbin/haproxy -db -f haproxy.cfg &
for _ in $(seq 100); do grep -q ":$(printf %04X $((port + 2))) " /proc/net/tcp && break; sleep 0.1; done
seen=$(python3 - $port <<'PYTHON'
import ctypes, select, socket, struct, sys

port = int(sys.argv[1])
listener = socket.create_server(("127.0.0.1", port))
drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # a socket filter, in place of a lost machine
for name, offset in (("server", 1), ("default-server", 2)):
    client = socket.create_connection(("127.0.0.1", port + offset))
    server, _ = listener.accept()
    server.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(drop_all)))  # SO_ATTACH_FILTER
    client.send(b"request")
    print(name, "closes" if select.select([client], [], [], 8)[0] else "waits", end="; ")
PYTHON
)
echo "$seen"
if [ "$seen" != "server closes; default-server waits; " ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
