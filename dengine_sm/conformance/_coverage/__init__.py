"""Finds out which parts of the author's code have run.

authors_code.py  the classes, functions and constants that a machine or an engine consists of
probes.py        counts the statements of that code, in every thread and process of a run
fixture.py       runs each check with probes, and reports the statements that are left
never_ran.py     the lines that no check has reached, for the summary and the reports
"""
