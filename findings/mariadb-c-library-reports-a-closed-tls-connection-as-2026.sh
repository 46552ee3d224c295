#!/usr/bin/env bash
# With TLS, MariaDB Connector/C 3.3.20 reports a closed connection as error 2026, which also means a bad certificate.
#
# Expected: 2006 or 2013, as without TLS. Those are the numbers after which pools connect again. Seen, with mysqlclient 1.4.6:
# after a KILL of the idle connection, a ping gets 2026, "unexpected eof while reading". SQLAlchemy 2.0.36 does not take that for a
# disconnect, so pool_pre_ping raises the error instead of replacing the connection.
#
# Way out: set is_disconnect for 2026 in a listener of handle_error. A proxy can reset the connection instead of only closing
# it: the client's next write then fails, which is error 2006.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
version=1:10.11.19-0+deb12u1 # Debian 12, whose Python is 3.11
apt-get download -qq {mariadb-server-core,mariadb-client-core,libmariadb3}=$version python3-mysqldb=1.4.6-2+b1 \
  libaio1 libedit2 libnuma1 liburing2 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
python3.11 -m venv venv
venv/bin/pip install -q --disable-pip-version-check sqlalchemy==2.0.36
export LD_LIBRARY_PATH=$(echo "$work"/root/{,usr/}lib/*-linux-gnu | tr ' ' :)
openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out ca.pem -subj /CN=127.0.0.1 2>/dev/null
port=$((20000 + RANDOM % 10000))
options=(--no-defaults --user="$(id -un)" --basedir="$work/root/usr" --datadir="$work/data")
root/usr/bin/mariadb-install-db "${options[@]}" --force --auth-root-authentication-method=normal >/dev/null
root/usr/sbin/mariadbd "${options[@]}" --socket="$work/socket" --bind-address=127.0.0.1 --port=$port \
  --ssl-cert="$work/ca.pem" --ssl-key="$work/key.pem" 2>server.log &
for _ in $(seq 300); do root/usr/bin/mariadb --no-defaults --socket="$work/socket" -e 'do 0' 2>/dev/null && break; sleep 0.2; done
seen=$(PYTHONPATH=root/usr/lib/python3/dist-packages venv/bin/python - $port <<'PYTHON'
import select, sys
import sqlalchemy

for name, arguments in (("plain", {}), ("tls", {"ssl": {"ca": "ca.pem"}})):
    url = f"mysql+mysqldb://root@127.0.0.1:{sys.argv[1]}"
    engine = sqlalchemy.create_engine(url, pool_pre_ping=True, connect_args=arguments)
    with engine.connect() as connection:
        connection_id = connection.exec_driver_sql("SELECT CONNECTION_ID()").scalar()
        descriptor = connection.connection.fileno()
    with sqlalchemy.create_engine(url).connect() as other:
        other.exec_driver_sql(f"KILL {connection_id}")
    select.select([descriptor], [], [], 30)
    try:
        engine.connect().close()
        print(name, "reconnects", end="; ")
    except sqlalchemy.exc.OperationalError as error:
        print(name, "raises", error.orig.args[0], end="; ")
PYTHON
)
echo "$seen"
if [ "$seen" != "plain reconnects; tls raises 2026; " ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
