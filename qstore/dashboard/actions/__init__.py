"""The changes that the dashboard can make."""
