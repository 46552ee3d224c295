"""What follows a push: its `git.pushed` events, and the recovery of those that a restored repository lacks."""
