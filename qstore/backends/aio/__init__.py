"""The async classes: they run the sync operations and await the results."""
