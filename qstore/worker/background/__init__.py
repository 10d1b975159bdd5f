"""What runs beside the handlers, each in a thread or task of its own."""
