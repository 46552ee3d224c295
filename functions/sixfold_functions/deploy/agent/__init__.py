"""The agent: a small process on each instance that polls for signed commands and runs them.

It has its own credential and the system's public key, and no access to the bus or a database. The process that waits
(`agent`, and the modules that it uses) imports only the standard library and `sixfold.network.sigv4`, so that it needs little
memory. A child process (`runner`) checks and runs each command.

`runner` calls `installer` to copy files and `hook_script` to run scripts, to which `login` gives the user's
environment. `gateways` chooses a gateway, and `gateway_client` calls it. `service` runs agents on the system's own
machine.
"""
