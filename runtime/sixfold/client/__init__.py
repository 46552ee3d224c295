"""The clients that programs use to publish, request, read tables and control runs."""
