"""What an event class is: `Event`, and the dataclasses and pydantic models that can stand in for it."""
