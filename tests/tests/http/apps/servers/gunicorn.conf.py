"""Settings that gunicorn finds in its working directory."""

# With threads, it keeps connections open, and closes them after two idle seconds.
threads = 2
limit_request_line = 0
loglevel = "warning"
