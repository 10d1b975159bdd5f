"""A web page that shows the stores, and says why a message does not move."""
