"""`make bench NAME=scale`: whether an operation costs the same when a service holds ten times as much."""
