"""The code of the function `deploy.step`, which moves a deployment on and signals the agents."""
