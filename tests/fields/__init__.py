"""Generated queries by a field without a conversion, compared with Python's answer.

A query is generated as Python code, which is then evaluated. So a failure shows exactly the code that has run.
"""
