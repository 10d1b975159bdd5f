"""An async application that was written for dramatiq. `background.py` has all that it needs to run on qstore."""
