"""Measures deployments: failed requests during releases, deployments a minute, large fleets, and crashes."""
