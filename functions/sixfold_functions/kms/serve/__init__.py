"""The code of the function `kms.serve`, which verifies a request, performs it and replies."""
