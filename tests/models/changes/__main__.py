"""The process of one version on Kafka; see `host.run_process`."""

from tests.models.changes import host

if __name__ == "__main__":
    host.main()
