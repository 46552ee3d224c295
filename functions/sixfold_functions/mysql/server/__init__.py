"""The code of the service `mysql.server`: the life of one server, and what watches it."""
