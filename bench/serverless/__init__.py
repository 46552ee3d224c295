"""`make bench NAME=serverless`: cold starts, the memory of sleeping functions, and releases under load."""
