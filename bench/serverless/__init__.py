"""`make bench-serverless`: cold starts, the memory of sleeping functions, and releases under load."""
