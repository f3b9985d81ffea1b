"""`connect`: a `Machine` for the threads and processes of a service.

Connection ─▶ Bridge ─▶ Link ─▶ the node in this process, or a Client ─▶ the host or a server
(caller's thread)       (background thread, where `Hosting` competes for the directory)
"""
