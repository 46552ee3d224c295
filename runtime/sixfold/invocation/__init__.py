"""What a handler gets and what it does: its context, its resources, its effects and its reply."""
