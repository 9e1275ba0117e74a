"""Mutation testing: make one small change to the package, and expect a test to fail. See MAINTAINING.md.

__main__.py  the command, which tries each mutant and prints the report
sample.py    draws the mutants with the operators of cosmic-ray
survey.py    finds the tests that run the line of each mutant
"""
