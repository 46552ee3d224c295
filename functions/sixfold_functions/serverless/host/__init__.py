"""The host: follows the catalog, and runs the workers of released functions. It never imports their code."""
