"""The Kafka back end of the bus, based on aiokafka.

`bus.KafkaBus` implements `Bus` and hides aiokafka.
"""
