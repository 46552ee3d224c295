"""The functions and services of released applications."""
