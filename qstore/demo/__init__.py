"""The applications that `qstore demo` runs.

`stores.py` uses the three stores without tasks.
`orders.py` has the tasks that the command shows, and `killing.py` kills their workers and checks the tables afterwards.
`shop.py` and `running.py` are the shop of `qstore demo --web`.
"""
