"""A Kafka client on top of aiokafka: connections, logins, quotas, requests and batches.

It knows no topic settings, tables or commits, and imports nothing else of the back end. Of the bus it uses only the
records and the errors.

`connector.py` opens every connection with the current credentials, checks the cluster's id, and asks the bootstrap
servers again after an outage. `client_lifecycle.py` probes brokers, starts and stops one aiokafka client, and converts
its errors. `broker_connection.py` sends and receives on one socket, `pool.py` shares these sockets among clients, and
`pacing.py` waits while a broker throttles one.
"""
