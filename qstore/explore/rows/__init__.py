"""Reads the rows of the stores: their states, filters and the SQL that all questions share."""
