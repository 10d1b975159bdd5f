"""Reads the rows of the stores: their states, their filters, and the SQL that the methods of a view share."""
