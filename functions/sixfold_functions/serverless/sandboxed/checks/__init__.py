"""The checks before a release that need the new code. They read the bus, and write nothing to it."""
