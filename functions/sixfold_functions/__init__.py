"""The services of Sixfold, called capabilities. Each has its own directory, and they communicate through events.

Some file names mean the same in each service. `capability.py` registers the service, and `handlers.py` declares its
functions and processes. `routes.py` has its HTTP routes at the gateway, `panels.py` its pages in the dashboard, and
`checks.py` what `sixfold doctor` finds. `topics.py` declares its topics, `settings.py` its settings, and `catalog.py`
the resources that it stores. `client.py` is what other capabilities may import. In an `api/` folder, `service.py`
declares or serves the AWS API, and `request.py` is the context of one call, with its permission checks.
"""
