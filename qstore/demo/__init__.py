"""What `qstore demo` runs.

`orders.py` has the tasks that it shows, and `killing.py` kills their workers and checks the tables afterwards.
`shop.py` and `running.py` are the shop of `qstore demo --web`.
"""
