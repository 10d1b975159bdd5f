"""What programs can see of a version of qstore."""
