"""The machine that Sixfold runs on: its operating system, clock, processes and installed extras."""
