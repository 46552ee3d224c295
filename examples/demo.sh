#!/usr/bin/env bash
# `make demo`: runs examples/demo on one of three buses.
#
#   demo.sh [embedded]   the embedded log
#   demo.sh kafka        a local Kafka, which is started before the demo and stopped after it
#   demo.sh compose      the three brokers of compose.yaml, likewise; the demo runs in a container
#
# Further arguments go to examples/demo. Its last line is a command to paste, so this script prints nothing after it.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=${PYTHON:-python3}
bus=${1:-embedded}

case $bus in
  embedded) exec "$python" -m examples.demo "${@:2}" ;;
  kafka | compose) ;;
  *) echo "BUS=$bus: expected embedded, kafka or compose" >&2; exit 2 ;;
esac

# The command that runs this script again from a new shell.
launcher="PYTHON=$(printf %q "$python") examples/demo.sh $bus"
[ -z "${SIXFOLD_DATA_DIR:-}" ] || launcher="SIXFOLD_DATA_DIR=$(printf %q "$SIXFOLD_DATA_DIR") $launcher"

report_waits() { # ACTIVITY: copies standard input, and names the activity after each five seconds of silence
  local line status
  while :; do
    status=0
    IFS= read -r -t 5 line || status=$?
    printf %s "$line"
    case $status in
      0) echo ;;
      1) exec cat ;; # the end of the input, or a timeout in bash 3
      *) echo "    still $1 …" >&2 ;;
    esac
  done
}

compose() {
  if docker compose version >/dev/null 2>&1; then
    docker compose "$@"
  elif command -v podman-compose >/dev/null; then
    podman-compose "$@"
  elif [ -x "$(dirname "$python")/podman-compose" ]; then
    "$(dirname "$python")/podman-compose" "$@"
  else
    echo "BUS=compose needs docker with its compose plugin, or podman with podman-compose" >&2
    exit 2
  fi
}

wait_for_broker() { # SERVICE
  for _ in {1..120}; do
    compose exec -T "$1" bash -c 'exec 3<>/dev/tcp/127.0.0.1/9092' >/dev/null 2>&1 && return
    sleep 1
  done
  echo "$1 does not respond after two minutes; see: docker compose logs $1" >&2
  return 1
}

if [ "$bus" = compose ]; then
  brokers=(kafka-a kafka-b kafka-c)
  echo "Building Sixfold's image, and starting a broker in each of three zones" >&2
  echo "The brokers' data is kept; delete it with: docker compose down --volumes" >&2
  compose build functions-a | report_waits "building the image" >&2
  trap 'compose stop "${brokers[@]}" >/dev/null 2>&1' EXIT
  compose up --detach "${brokers[@]}" | report_waits "starting the brokers" >&2
  for broker in "${brokers[@]}"; do
    wait_for_broker "$broker" | report_waits "waiting for $broker" >&2
  done
  container=(--rm --no-deps -T --volume "$PWD:/checkout:ro" --workdir /checkout -e SIXFOLD_ZONE_SECRET_FILE=)
  options=(--bus "kafka://kafka-a:9092,kafka-b:9092,kafka-c:9092" --launcher "$launcher")
  if [ "${2:-}" = --dashboard ]; then
    port=${SIXFOLD_PORT:-6480}
    # Only this machine reaches the port, and a browser would not know the generated CA.
    container+=(-p "127.0.0.1:$port:$port" -e SIXFOLD_TLS=proxy)
    options+=(--host 0.0.0.0 --port "$port")
  fi
  compose run "${container[@]}" -e "CI=${CI:-}" --entrypoint python3 functions-a -m examples.demo "${options[@]}" "${@:2}"
  exit
fi

# The broker's data is kept, for the dashboard and for the next run.
directory=${SIXFOLD_DATA_DIR:-.sixfold}/kafka
if kill -0 "$(cat "$directory/broker-1/pid" 2>/dev/null)" 2>/dev/null; then
  echo "Using the local Kafka that is running in $directory" >&2
else
  echo "Starting a local Apache Kafka in $directory (the first run fetches its jars)" >&2
  trap 'tests/support/kafka/local stop "$directory"' EXIT
fi
bootstrap=$(KAFKA_QUICK=1 tests/support/kafka/local start "$directory" --parent $$ | report_waits "starting Kafka")

# In the background, so that this script can forward SIGTERM. Ctrl-C reaches both processes anyway.
"$python" -m examples.demo --bus "kafka://$bootstrap" --launcher "$launcher" "${@:2}" &
demo=$!
trap 'kill -TERM "$demo"' TERM
trap : INT
while :; do
  code=0
  wait "$demo" || code=$?
  kill -0 "$demo" 2>/dev/null || exit "$code"
done
