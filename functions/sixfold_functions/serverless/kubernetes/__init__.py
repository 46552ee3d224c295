"""Releases on Kubernetes: the controller (`controller.py`), and the program of its pods (`pod.py`)."""
