"""The site of W33. It is outside the app `ours`, whose workers would refuse a subscriber that they do not import.

A case or a floor is a function that takes a number of items, prepares them, and returns the call to time.
"""
