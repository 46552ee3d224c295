"""What an operator does to functions and stored data: search, replay, repair, rewind, grow and measure."""
