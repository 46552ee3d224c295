"""What steers a running worker: its settings, pauses, start offsets and the topics that it follows."""
