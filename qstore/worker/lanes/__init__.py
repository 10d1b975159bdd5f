"""Gives the threads of a worker their messages. Each queue has a lane, and several lanes can share threads."""
