"""The commands of code review. They call the gateway, so they need no access to the data directory."""
