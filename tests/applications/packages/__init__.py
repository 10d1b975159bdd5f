"""An application with zope.sqlalchemy that was written for Celery. `background.py` has all that it needs of qstore."""
