"""Releases, lost pods and timers on a real Kubernetes with two nodes, and on Kafka."""
