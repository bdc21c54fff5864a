"""The programs that the launcher runs on a machine. They need only the standard library, and end with their request.

A request is one line of JSON on standard input, so that no secret appears in a command line.
"""
