"""Creates merge commits on the server, and checks the LFS objects of new commits."""
