"""The site of W33.

A case or a floor is a function that takes a number of items, prepares them, and returns the call to time.
"""
