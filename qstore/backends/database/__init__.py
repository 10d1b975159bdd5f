"""Code that all databases share: the interface that runs operations, transactions, and errors."""
