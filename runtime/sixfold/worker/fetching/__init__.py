"""Gets records from the bus into the queues: fetches, merges topics, and parks keys that are behind."""
