"""A system in several zones: its members, its home zone, and the requests that go there."""
