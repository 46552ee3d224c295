"""The processes of the services in `handlers.py`. They read their options and connect the parts of a volume."""
