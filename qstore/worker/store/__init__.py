"""What a worker tells its queue and the activity store: acks, renewals, retries, dead letters and history."""
