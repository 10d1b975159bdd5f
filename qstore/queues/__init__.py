"""What the transport and the localqueue share."""
