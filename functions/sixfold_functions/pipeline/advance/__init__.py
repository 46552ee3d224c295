"""The code of the function `pipeline.advance`, which moves executions through their stages."""
