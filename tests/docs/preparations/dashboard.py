"""The application in which the page mounts the dashboard: its queue, its users and its secret."""

import os

from sqlalchemy import MetaData, create_engine

from qstore import mount

os.environ["SECRET_KEY"] = "only for this test"

metadata, database = MetaData(), create_engine("sqlite:///shop.sqlite")
mount(metadata, queues=["mails"])
with database.begin() as connection:
    metadata.create_all(connection)
    connection.exec_driver_sql("CREATE TABLE users (id, role)")
    connection.exec_driver_sql("INSERT INTO users VALUES (1, 'admin'), (2, 'support'), (3, 'customer')")
