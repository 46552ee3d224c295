"""AWS Lambda's API on the catalog: functions, versions, aliases, concurrency and tags."""
