"""Serves AWS CodePipeline's API, the artifact store that job workers use, and the HTTP route for webhooks."""
