"""The code of the function `volume.tracker`, which counts the nodes' acknowledgements toward the quorum."""
