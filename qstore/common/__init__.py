"""Small helpers for all layers. They import nothing of qstore but its errors."""
