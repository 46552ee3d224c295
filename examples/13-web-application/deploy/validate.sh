#!/bin/sh
# Waits for the server's first response. If that is an error, or the server has ended, the deployment fails with its log.
set -eu
. deploy/settings.sh
url="http://$INSTANCE_ADDRESS:$INSTANCE_PORT$HEALTH_PATH"
until status=$(curl --silent --output /dev/null --write-out '%{http_code}' "$url"); do
    if flock --nonblock "$RUN_DIR/lock" true; then
        break
    fi
    sleep 0.2
done
case $status in
2?? | 3??) exit 0 ;;
000) echo "The server has ended. Its log ends with:" ;;
*) echo "$url responds with the status $status. The server's log ends with:" ;;
esac
tail -n 30 "$RUN_DIR/log"
exit 1
