"""The code of the function `pipeline.source`, which decides what a push or a pull request starts."""
