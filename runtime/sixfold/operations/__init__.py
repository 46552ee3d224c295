"""What an operator does to functions and stored data: rewind, grow and measure."""
