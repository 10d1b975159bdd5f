"""The activity store: attempts, totals, workers and pauses (`activity.v1`)."""
