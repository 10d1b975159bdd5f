"""Typed values, locks and the back ends for other libraries, as applications use them."""
