"""What follows a failed call: a retry, the wait through an outage, or a dead letter."""
