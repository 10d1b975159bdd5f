"""The JSON expressions of qstore 0.16.0, copied from `qstore/orm/`. They define the right results."""
