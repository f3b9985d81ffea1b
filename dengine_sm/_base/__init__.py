"""Private helpers that all packages use.

concurrency/   threads, event loops, and the calls that pass between them
reporting/     errors, logging and monitoring
system/        the operating system, its clocks and the network
text/          what users type or see: input, locations, passwords, JSON and names

The other modules have encodings, limits and names that several packages share, and what this
package knows about its own installation and imports.
"""
