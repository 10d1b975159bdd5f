"""Back ends that let other libraries use the localkv.

dogpile.cache, Flask-Caching and `limits` keep their keys in it. python-socketio passes its events through a topic.
"""
