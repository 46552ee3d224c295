# Sixfold on a real Kafka cluster in three zones. Each zone has a broker, a gateway with functions, and two copies of each
# volume. `docker compose exec functions-a sixfold mysql create shop` adds a database server and an endpoint to each.
# Zone a is the home zone: it also has the repositories and the builds (docs/operations/zones.md).
# Start it with `docker compose up --build` (or podman's), and look at http://127.0.0.1:6480/health.
# All other requests need https://, and the CA that `docker compose exec functions-a sixfold tls ca` prints.
# Images are named by variables, so that locally built ones serve where nothing is pulled:
#   SIXFOLD_KAFKA_IMAGE   an image that takes KAFKA_* variables as Apache's own does
#   SIXFOLD_IMAGE         an image with `sixfold` on its path; built from this directory unless it exists
#   SIXFOLD_PYTHON_IMAGE  what that is built from: Debian with Python 3.14 or newer and pip
# SIXFOLD_PORT, SIXFOLD_PORT_B and SIXFOLD_PORT_C are the gateways' ports on this host: 6480, 6481 and 6482 unless set.
# SIXFOLD_MYSQL_PORT, SIXFOLD_MYSQL_PORT_B and SIXFOLD_MYSQL_PORT_C are those of the first database: 6490, 6491 and 6492.

# All of them: whoever starts while a zone is lost finds the cluster all the same.
x-brokers: &brokers kafka://kafka-a:9092,kafka-b:9092,kafka-c:9092

x-kafka: &kafka
  image: ${SIXFOLD_KAFKA_IMAGE:-apache/kafka:4.3.1@sha256:77e3df9054047a88b520d0cc46e16696d3b22022e1d580aeccd2632df6532837}
  restart: unless-stopped
  environment: &kafka-environment
    CLUSTER_ID: 5L6g3nShT-eMCtK--X86sw
    KAFKA_PROCESS_ROLES: broker,controller
    KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-a:9093,2@kafka-b:9093,3@kafka-c:9093
    KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
    KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
    KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
    KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: 3
    KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: 3
    KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: 2
    KAFKA_DEFAULT_REPLICATION_FACTOR: 3
    KAFKA_MIN_INSYNC_REPLICAS: 2
    KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
    # Ten years. With the default of seven days, Kafka deletes the offsets of a function that is stopped for that long.
    KAFKA_OFFSETS_RETENTION_MINUTES: 5256000
    # Consumers that say where they stand (SIXFOLD_ZONE) read there.
    KAFKA_REPLICA_SELECTOR_CLASS: org.apache.kafka.common.replica.RackAwareReplicaSelector
    KAFKA_LOG_DIRS: /var/lib/kafka/data
  healthcheck: &soon
    test: [CMD, bash, -c, "exec 3<>/dev/tcp/127.0.0.1/9092"]
    interval: 5s
    timeout: 5s
    retries: 24

x-sixfold: &sixfold
  image: ${SIXFOLD_IMAGE:-sixfold:local}
  restart: unless-stopped
  depends_on:
    kafka-a: {condition: service_healthy}
    kafka-b: {condition: service_healthy}
    kafka-c: {condition: service_healthy}

x-zones: &zones
  # Zone a creates it. It never changes, so on separate machines each zone has a copy of the file.
  SIXFOLD_ZONE_SECRET_FILE: /data/zones/secret

services:
  kafka-a:
    <<: *kafka
    labels: {sixfold.zone: a}
    environment: {<<: *kafka-environment, KAFKA_NODE_ID: 1, KAFKA_BROKER_RACK: a, KAFKA_ADVERTISED_LISTENERS: "PLAINTEXT://kafka-a:9092"}
    volumes: ["kafka-a:/var/lib/kafka/data"]
  kafka-b:
    <<: *kafka
    labels: {sixfold.zone: b}
    environment: {<<: *kafka-environment, KAFKA_NODE_ID: 2, KAFKA_BROKER_RACK: b, KAFKA_ADVERTISED_LISTENERS: "PLAINTEXT://kafka-b:9092"}
    volumes: ["kafka-b:/var/lib/kafka/data"]
  kafka-c:
    <<: *kafka
    labels: {sixfold.zone: c}
    environment: {<<: *kafka-environment, KAFKA_NODE_ID: 3, KAFKA_BROKER_RACK: c, KAFKA_ADVERTISED_LISTENERS: "PLAINTEXT://kafka-c:9092"}
    volumes: ["kafka-c:/var/lib/kafka/data"]

  functions-a:
    <<: *sixfold
    hostname: functions-a
    labels: {sixfold.zone: a}
    build:
      context: .
      dockerfile: packaging/Containerfile
      args: {PYTHON_IMAGE: "${SIXFOLD_PYTHON_IMAGE:-python:3.15-slim}"}
    # Everything but builds, which are a service of their own below.
    command: [--bus, *brokers, up, --without, pipeline.build, --host, 0.0.0.0]
    environment: {<<: *zones, SIXFOLD_ZONE: a, SIXFOLD_GATEWAY_NAMES: functions-a}
    ports: ["127.0.0.1:${SIXFOLD_PORT:-6480}:6480", "127.0.0.1:${SIXFOLD_MYSQL_PORT:-6490}:3306"]
    volumes:
      - functions-a:/data
      - repositories:/data/git
      - &artifacts artifacts:/data/artifacts
      - &builds builds:/data/pipeline
      - zone-secret:/data/zones
      # The store of the volumes' backups. On separate machines, `sixfold backup start` names a bucket instead.
      - &backups backups:/data/backups
    healthcheck: &gateway
      <<: *soon
      test: [CMD, python3, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:6480/health', timeout=15)"]
      timeout: 20s
  functions-b:
    <<: *sixfold
    hostname: functions-b
    labels: {sixfold.zone: b}
    command: [--bus, *brokers, up, --host, 0.0.0.0]
    environment: {<<: *zones, SIXFOLD_ZONE: b, SIXFOLD_GATEWAY_NAMES: functions-b, SIXFOLD_HOME_URL: "https://functions-a:6480"}
    ports: ["127.0.0.1:${SIXFOLD_PORT_B:-6481}:6480", "127.0.0.1:${SIXFOLD_MYSQL_PORT_B:-6491}:3306"]
    volumes: ["functions-b:/data", "zone-secret:/data/zones:ro", *backups]
    healthcheck: *gateway
  functions-c:
    <<: *sixfold
    hostname: functions-c
    labels: {sixfold.zone: c}
    command: [--bus, *brokers, up, --host, 0.0.0.0]
    environment: {<<: *zones, SIXFOLD_ZONE: c, SIXFOLD_GATEWAY_NAMES: functions-c, SIXFOLD_HOME_URL: "https://functions-a:6480"}
    ports: ["127.0.0.1:${SIXFOLD_PORT_C:-6482}:6480", "127.0.0.1:${SIXFOLD_MYSQL_PORT_C:-6492}:3306"]
    volumes: ["functions-c:/data", "zone-secret:/data/zones:ro", *backups]
    healthcheck: *gateway

  # Builds run commands that people push. No secret is mounted here, and no repository can be written.
  builds:
    <<: *sixfold
    labels: {sixfold.zone: a}
    command: [--bus, *brokers, run, pipeline.build, pipeline.build.pull-request]
    # The sandbox of a build is made of namespaces, which an engine's default profiles forbid.
    security_opt: [seccomp=unconfined, apparmor=unconfined, systempaths=unconfined]
    volumes: ["repositories:/data/git:ro", *artifacts, *builds]
    healthcheck: {<<: *soon, test: [CMD, test, -e, /data/run/run.pipeline.build+pipeline.build.pull-request.ready]}

volumes:
  kafka-a:
  kafka-b:
  kafka-c:
  functions-a:
  functions-b:
  functions-c:
  zone-secret:
  repositories:
  artifacts:
  builds:
  backups:
