"""Topics: each subscriber gets each committed entry, once and in the order of the commits.

`layout` describes the keys. `publishing` and a module for each database write them, and `reading` reads them. `feed`
has the subscribers that wait, `subscription` the state of one subscriber, and `topic` the public classes.
"""
