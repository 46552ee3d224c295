"""The Kafka back end of the bus, based on aiokafka.

`bus.KafkaBus` implements `Bus` and hides aiokafka. The package `client` has what any Kafka client needs.
"""
