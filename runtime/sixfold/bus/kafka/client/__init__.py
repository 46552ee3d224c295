"""A Kafka client on top of aiokafka: connections, logins, quotas, requests and batches.

It knows no topic settings, tables or commits, and imports nothing else of the back end. Of the bus it uses only the
records and the errors. `connector.py` starts each client, and `aiokafka_internals.py` has the patches of aiokafka.
"""
