"""The code of the function `pipeline.task`, which runs the actions that are neither builds nor jobs."""
