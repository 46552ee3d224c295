"""The code of the function `deploy.traffic`, which takes instances out of traffic, and of the balancer's service."""
