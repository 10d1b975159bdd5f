"""A Flask application whose jobs were written for Celery, and have kept their commits."""
