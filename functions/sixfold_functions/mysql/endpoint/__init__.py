"""The code of the service `mysql.endpoint`, which forwards each client to the right server."""
