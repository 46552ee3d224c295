"""A week of an application in ten minutes, on a real Kafka: `make bench NAME=soak`."""
