"""Gives the threads of a worker their messages. A `Lane` is a worker's state for one queue. Lanes can share threads."""
