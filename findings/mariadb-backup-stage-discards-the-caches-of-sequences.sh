#!/usr/bin/env bash
# In MariaDB 10.11.19, BACKUP STAGE discards the cached values of each sequence that no statement is using.
#
# Expected: BLOCK_DDL only delays DDL, and leaves InnoDB's tables and sequences alone. Seen: a sequence with the default
# CACHE 1000 gives 1 and 2, and after the stage 1001. So a sequence with a small range runs out after a few backups.
#
# Way out: NOCACHE.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
version=1:10.11.19-0+deb12u1 # Debian 12
apt-get download -qq {mariadb-server-core,mariadb-client-core,libmariadb3}=$version libaio1 libedit2 libnuma1 liburing2 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
export LD_LIBRARY_PATH=$(echo "$work"/root/{,usr/}lib/*-linux-gnu | tr ' ' :)
sql() { root/usr/bin/mariadb --no-defaults --socket="$work/$1.socket" --batch --skip-column-names -e "$2"; }
start() { # NAME OPTION…
  local options=(--no-defaults --user="$(id -un)" --basedir="$work/root/usr" --datadir="$work/$1")
  [ -d "$1" ] || root/usr/bin/mariadb-install-db "${options[@]}" --force --auth-root-authentication-method=normal >/dev/null
  root/usr/sbin/mariadbd "${options[@]}" --socket="$work/$1.socket" "${@:2}" 2>>"$1.log" &
  for _ in $(seq 300); do sql "$1" 'do 0' 2>/dev/null && return; sleep 0.2; done
  cat "$1.log" >&2
  exit 1
}
start server --skip-networking
seen=$(sql server "create database shop; use shop; create sequence s; select nextval(s); select nextval(s);
  backup stage start; backup stage block_ddl; backup stage end; select nextval(s)" | xargs)
echo "$seen"
if [ "$seen" != "1 2 1001" ]; then
  echo "it behaves differently now" >&2
  exit 1
fi
