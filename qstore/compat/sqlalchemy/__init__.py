"""The private and undocumented names of SQLAlchemy."""
