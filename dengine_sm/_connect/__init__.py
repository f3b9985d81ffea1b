"""`connect`: a `Machine` for the threads and processes of a service.

query     Connection ─▶ LocalReader, in the caller's thread
command   Connection ─▶ Lane ─▶ the host, from the caller's thread
else      Connection ─▶ Bridge ─▶ Link ─▶ the node in this process, or a Client ─▶ host or server
                        (background thread, where `Hosting` competes for the directory)
"""
