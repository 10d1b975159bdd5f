"""Calls: ask about one, find them, cancel them."""
