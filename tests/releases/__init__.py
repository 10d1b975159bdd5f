"""What a release stored or offered keeps working."""
