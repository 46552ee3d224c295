"""The code that runs in the sandbox of a released version, beside the user's code. The host starts it."""

from pathlib import Path

from sixfold import tracebacks

tracebacks.add_framework_directory(Path(__file__).parent)
