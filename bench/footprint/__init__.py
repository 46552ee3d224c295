"""What idle functions cost a Kafka cluster and their own machine."""
