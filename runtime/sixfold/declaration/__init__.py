"""What a user declares: functions, with their filters, keys, windows, schedules and rates."""
