"""Topics, in applications and under load."""
