#!/usr/bin/env bash
# With --innodb-encrypt-log, large updates cost MariaDB 10.11.19 with OpenSSL 3 about three times the CPU time.
#
# Expected: a processor with AES instructions encrypts 30 MB of redo log in some milliseconds. Seen: it takes seconds, and so
# does the crash recovery that reads this log. InnoDB encrypts each log record by itself (log_encrypt_buf in log0crypt.cc), and
# most records have only a few bytes. For each, OpenSSL 3 looks up the cipher and sets up a new context. `perf` shows string
# comparisons, locks and allocations, but hardly any AES.
#
# Way out: none that keeps the files readable; see "Cost of the encrypted redo log" in docs/internals/mysql.md. A smaller
# innodb_log_file_size limits the recovery.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
cd "$work"
version=1:10.11.19-0+deb12u1 # Debian 12
apt-get download -qq {mariadb-server,mariadb-server-core,mariadb-client-core,libmariadb3}=$version libaio1 libedit2 libnuma1 liburing2 2>/dev/null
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
echo "1;$(printf 'ab%.0s' {1..32})" >key
cpu_ticks() { awk '{ print $14 + $15 }' "/proc/$1/stat"; }
declare -A ticks
for encrypt in OFF ON; do
  start server --skip-networking --plugin-dir="$work/root/usr/lib/mysql/plugin" --plugin-load-add=file_key_management \
    --file-key-management-filename="$work/key" --innodb-encrypt-log=$encrypt
  sql server "create or replace database shop; use shop; create table t (id int primary key, n int) select seq id, 0 n from seq_1_to_100000"
  before=$(cpu_ticks $!)
  sql server "update shop.t set n = 1; update shop.t set n = 2"
  ticks[$encrypt]=$(($(cpu_ticks $!) - before))
  kill $!
  wait $!
done
echo "CPU time of 200,000 updated rows, in ticks: ${ticks[OFF]} plain, ${ticks[ON]} with an encrypted redo log"
if ((ticks[ON] < 2 * ticks[OFF])); then
  echo "it behaves differently now" >&2
  exit 1
fi
