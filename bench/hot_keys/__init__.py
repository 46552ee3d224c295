"""Whether a failing key and a slow key delay the other keys of a function with `ordering="key"`."""
