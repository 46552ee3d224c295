"""The services of Sixfold, called capabilities. Each has its own folder, and they communicate through events."""
