"""What the gateway knows of AWS's APIs: the account, calls and errors. A capability provides their wire formats."""
