"""Whether each tenant gets its share of a function with `per_key=`, while others flood it."""
