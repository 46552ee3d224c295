"""Git, pull requests and pipelines beside Gitea with its runner: `make bench NAME=git`."""
