"""The indexes that an application declares on the mounted models, with SQLAlchemy's `Index`.

The SQL of a field differs on each database. So `create_all`, a revision and the database's catalog all have the same
`Definition`, which names only columns, fields and conversions.
"""
