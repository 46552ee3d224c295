# The settings of your application. Each is also an environment variable of the migration and of the server.
set -a
WSGI_APPLICATION=storefront:app
MIGRATE_COMMAND="python3 -m flask --app storefront migrate"
HEALTH_PATH=/health
INSTANCE_PORT=8480

DATABASE_HOST=127.0.0.1
DATABASE_PORT=3306
DATABASE_NAME=shop
DATABASE_USER=admin

# These need no change.
APP_DIR="$INSTANCE_ROOT/srv/app"
RUN_DIR="$INSTANCE_ROOT/run/app"
PYTHONPATH="$APP_DIR/.packages"
set +a
