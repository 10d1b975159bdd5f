"""A model-based test of calls: random histories run on real databases, and a model judges each event.

To add a feature, let `choices` pick it, `application` or `history` use it, and `model` and `rules` say what it does.
Steps are in `workflow` and `replay`. `rows` checks what a feature stores.
"""
