"""The services of Sixfold, called capabilities. Each has its own directory, and they communicate through events."""
